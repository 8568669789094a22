"""Finds damage in this node's store, and mends it from another member. DESIGN.md shows the steps."""

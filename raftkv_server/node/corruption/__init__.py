"""Detects corruption in this node's store, and repairs it from another member. DESIGN.md shows the steps."""

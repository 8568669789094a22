"""Decides whether this member is healthy or impaired; see DESIGN.md."""

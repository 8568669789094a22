"""Tools for distributions and their pinned dependencies."""

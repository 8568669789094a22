"""Processes of a node: its supervisor, the children, and signals."""

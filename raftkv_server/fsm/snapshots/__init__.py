"""Snapshots of the whole state, and new epochs on their data."""

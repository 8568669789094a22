"""Reads and changes keys for `operations/`, and has the fast paths for plain puts."""

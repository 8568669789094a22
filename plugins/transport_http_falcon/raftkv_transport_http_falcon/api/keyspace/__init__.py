"""The routes for keys, their history, leases and locks."""

"""Background work: renewing leases and locks, retrying their releases, and checking impaired members."""

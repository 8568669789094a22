"""Background work: renewing leases and locks, retrying their releases, and probing members and the uplink."""

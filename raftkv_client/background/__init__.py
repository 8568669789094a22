"""Background work on leases and locks: renewing them, and retrying releases that failed or were cancelled."""

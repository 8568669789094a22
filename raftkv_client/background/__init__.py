"""Work on leases and locks that no caller waits for: their renewal, and the release of abandoned claims."""

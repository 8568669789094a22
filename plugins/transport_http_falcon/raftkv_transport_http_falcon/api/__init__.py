"""The routes of the API: they read requests, carry them out and encode the answers."""

"""The routes of the API: they read requests, execute them and encode the answers."""

"""The worker process, which joins connections, calls and services."""

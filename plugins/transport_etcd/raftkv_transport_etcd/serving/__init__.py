"""The worker process, which wires together the connection, call and service layers."""

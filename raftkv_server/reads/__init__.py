"""Reads and watches, served by the node in its own process and by each worker in its own."""

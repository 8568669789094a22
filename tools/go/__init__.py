"""Build the Go programs of this repository."""

"""The files that `raftkv init` copies or fills in."""

"""The server that is built on `raftkv_core`: node, state machine, log, and the command line."""

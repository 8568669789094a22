"""Counts the Python calls and bytecodes of requests, for `benchmarks.budget`."""

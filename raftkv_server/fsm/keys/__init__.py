"""Executes puts, counters and transactions."""

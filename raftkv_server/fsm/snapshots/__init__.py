"""Snapshots and incremental backups of the state, and starting a new Raft log (an epoch) on restored data."""

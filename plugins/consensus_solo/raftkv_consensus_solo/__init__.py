"""Consensus for a single RaftKV node."""

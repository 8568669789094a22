"""Consensus for a single RaftKV node. The core first imports `plugin`; `solo_consensus` is the engine itself."""

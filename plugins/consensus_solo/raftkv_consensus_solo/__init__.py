"""A single-node consensus engine for RaftKV. `plugin` registers it, and `solo_consensus` implements it."""

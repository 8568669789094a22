"""Storage in memory for RaftKV."""

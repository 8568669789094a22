"""The API of RaftKV's predecessor, kept for its clients."""

"""The state machine's tables: the write buffer, reads, metadata and compaction."""

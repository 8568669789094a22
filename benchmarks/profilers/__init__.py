"""Programs that measure what a feature, a part or a change of RaftKV costs."""

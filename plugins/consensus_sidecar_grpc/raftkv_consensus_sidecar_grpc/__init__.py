"""Consensus `sidecar` for RaftKV: HashiCorp Raft in a Go process, called over gRPC. See README.md."""

"""Consensus `sidecar` for RaftKV: HashiCorp Raft in a Go process, called over gRPC. See README.md."""

import raftkv_core  # noqa: F401 - installs the import hook for this package's old module paths

"""Turns exchanges into calls of methods: as gRPC, or as JSON like etcd's gateway."""

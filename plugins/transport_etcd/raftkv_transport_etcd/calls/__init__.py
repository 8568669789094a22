"""Dispatches HTTP requests to etcd's RPC methods, encoded as gRPC or as gateway JSON."""

"""A transport plugin that serves the etcd 3.6 v3 API, over gRPC and the JSON gateway on one port.

plugin.py         the settings, and the registration
serving/          one worker: accepts connections, checks deadlines, stops
connections/      HTTP/2 and HTTP/1.1, with their limits; they know nothing of etcd
calls/            gRPC and JSON on top of either
services/         etcd's methods, on a `Store`
error_mapping.py  errors as etcd's clients expect them
"""

from raftkv_core import __version__  # this import also keeps the package's former module paths importable

__all__ = ["__version__"]

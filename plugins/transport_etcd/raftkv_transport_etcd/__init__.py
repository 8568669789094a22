"""A transport that serves etcd's clients: gRPC and the JSON gateway of etcd 3.6, on one port.

plugin.py      the settings, and the registration
serving/       one worker: accepts connections, checks deadlines, stops
connections/   HTTP/2 and HTTP/1.1, with their limits; they know nothing of etcd
calls/         gRPC and JSON on top of either
services/      etcd's methods, on a `Store`
failures.py    errors as etcd's clients expect them
"""

from raftkv_core import __version__  # this import also serves the old paths of this package

__all__ = ["__version__"]

"""Keeps the import path that `cluster` had in release 0.1.1."""

from raftkv_transport_http_falcon.api.cluster import *  # noqa: F403

"""Keeps the import path that `management` had in release 0.1.1."""

from raftkv_transport_http_falcon.first_version.management import *  # noqa: F403

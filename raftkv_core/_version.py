"""Reads the release's version.

The version is stored in `raftkv_client/VERSION`, because that package must also build on its own. A wheel has a copy
beside this file.
"""

from __future__ import annotations

import os

__all__ = ["VERSION_FILE", "__version__"]

_HERE = os.path.dirname(__file__)
_IN_WHEEL = os.path.join(_HERE, "VERSION")
_IN_CHECKOUT = os.path.join(_HERE, os.pardir, "raftkv_client", "VERSION")
VERSION_FILE = _IN_WHEEL if os.path.exists(_IN_WHEEL) else _IN_CHECKOUT

with open(VERSION_FILE, encoding="utf-8") as _file:
    __version__ = _file.read().strip()

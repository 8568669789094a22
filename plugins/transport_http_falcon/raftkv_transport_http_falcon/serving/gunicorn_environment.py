"""Keeps gunicorn from reading its environment variables, which are usually meant for another server on the host."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

__all__ = ["hide_default_variables", "remove_inheritance_variables"]

_DEFAULTS: Final = ("WEB_CONCURRENCY", "FORWARDED_ALLOW_IPS", "PORT")
"""gunicorn takes the defaults of settings from these when it is imported, and fails on an invalid value."""
_INHERITANCE: Final = ("GUNICORN_PID", "GUNICORN_FD", "LISTEN_PID", "LISTEN_FDS")
"""These make gunicorn's master take over the sockets of another master, or of systemd."""


@contextmanager
def hide_default_variables() -> Iterator[None]:
    """Import gunicorn inside this block. Plugins and gunicorn's hooks see the variables again afterwards."""
    hidden = {name: os.environ.pop(name) for name in _DEFAULTS if name in os.environ}
    try:
        yield
    finally:
        os.environ.update(hidden)


def remove_inheritance_variables() -> None:
    """Call this before gunicorn's master starts."""
    for name in _INHERITANCE:
        os.environ.pop(name, None)

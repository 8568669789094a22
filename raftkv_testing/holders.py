"""A process that keeps a Linux namespace open, for `mounts` and `namespaces`. Needs root."""

from __future__ import annotations

import subprocess
from contextlib import suppress
from typing import Final

__all__ = ["Holder"]


class Holder:
    """Keeps open a new namespace of the given `kind` of `unshare`. Its shell ends when its standard input closes, so
    at the latest together with this process."""

    def __init__(self, kind: str) -> None:
        self._shell = subprocess.Popen(  # noqa: S603 - our own command
            ["unshare", f"--{kind}", "sh", "-c", "echo; exec cat"],  # noqa: S607 - wherever it is
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._shell.stdout is not None
        assert self._shell.stdout.readline() == b"\n", f"no {kind} namespace is to be had"
        self.pid: Final = self._shell.pid

    def close(self) -> None:
        with suppress(OSError):
            self._shell.communicate()

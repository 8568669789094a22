"""Runs commands as root on a host, through the system's ssh."""

from __future__ import annotations

import io
import shlex
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Final

from raftkv_core.errors import RaftkvError
from raftkv_ops.deploy.rollout import CommandFailed, run
from raftkv_ops.init.cluster import Files

__all__ = ["UPLOADS", "Ssh"]

UPLOADS: Final = "/var/lib/raftkv-deploy"
_HOLD: Final = f"""exec 8>/run/raftkv-deploy.lock
flock --wait 3 8 || {{ echo taken; exit; }}
clean() {{ flock /run/raftkv-install.lock rm -rf {UPLOADS}; }}
clean; mkdir -m 700 {UPLOADS}; echo locked; cat; clean"""
"""Holds the lock until the connection ends, and then until an installer that still runs has finished."""


class Ssh:
    """Methods raise CommandFailed."""

    def __init__(self, host: str, user: str) -> None:
        self._host = host
        self._options = ["-T", "-oConnectTimeout=20", "-oServerAliveInterval=15", *(["-l", user] if user else [])]
        self._holder: subprocess.Popen[bytes] | None = None

    def lock(self) -> None:
        """Keep other deployments off the host until `close`. Raises RaftkvError if one is there."""
        holder = self._holder = subprocess.Popen(  # noqa: S603
            self._command(_HOLD), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        line = b""
        for line in holder.stdout or ():
            if line == b"locked\n":
                return
            if line == b"taken\n":
                raise RaftkvError(f"another deployment is at work on {self._host}; repeat this when it has ended")
        holder.wait()
        raise CommandFailed(line.decode(errors="replace").strip())

    def close(self) -> None:
        if self._holder is not None:
            self._holder.communicate()

    def run(self, script: str, stdin: bytes | IO[bytes] = b"") -> bytes:
        if self._holder is None or self._holder.poll() is not None:
            raise CommandFailed(f"the connection to {self._host} was lost, and its lock with it")
        return run(self._command(script), stdin)

    def download(self, paths: Sequence[str]) -> Files:
        """Return those of these files that exist, and all in these folders, by their absolute paths."""
        packed = self.run(f"tar -chPf - --hard-dereference --ignore-failed-read {shlex.join(paths)}")
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            return {each.name: file.read() for each in archive if (file := archive.extractfile(each))}

    def upload(self, files: Mapping[str, bytes | Path]) -> None:
        """Put files into `UPLOADS`, which goes with the lock."""
        with TemporaryFile() as packed:
            with tarfile.open(fileobj=packed, mode="w", dereference=True) as archive:
                for name, content in files.items():
                    if isinstance(content, Path):
                        archive.add(content, name)
                    else:
                        member = tarfile.TarInfo(name)
                        member.size = len(content)
                        archive.addfile(member, io.BytesIO(content))
            packed.seek(0)
            self.run(f"tar -xmof - -C {UPLOADS}", packed)

    def _command(self, script: str) -> list[str]:
        as_root = 'if [ "$(id -u)" = 0 ]; then exec sh -ec "$0"; else exec sudo -n sh -ec "$0"; fi'
        return ["ssh", *self._options, self._host, shlex.join(["sh", "-c", as_root, script])]

"""Runs etcd itself, on free ports."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from raftkv_testing.ports import free_ports

__all__ = ["RealEtcd", "real_etcd"]


class RealEtcd:
    """One member, named after its folder. With `certificates`, the folder of `Authority.issue`, it serves TLS."""

    def __init__(self, folder: Path, *, program: str | Path = "etcd", certificates: Path | None = None) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.name, self.data, self.log = folder.name, folder / "data", folder / "etcd.log"
        port, peer_port = free_ports(2)
        self.url = f"{'https' if certificates else 'http'}://127.0.0.1:{port}"
        self.peer = f"http://127.0.0.1:{peer_port}"
        self.enter: Sequence[str] = ()
        """A prefix for its command."""
        self._program = program
        self._certificates = certificates

    def build_command(self, *flags: str, members: Sequence[RealEtcd] = ()) -> list[str]:
        """Return the command that runs the member, alone or as one of `members`. `flags` override those set here."""
        options = {
            "name": self.name,
            "data-dir": self.data,
            "initial-cluster": ",".join(f"{each.name}={each.peer}" for each in members or [self]),
            "listen-client-urls": self.url,
            "advertise-client-urls": self.url,
            "listen-peer-urls": self.peer,
            "initial-advertise-peer-urls": self.peer,
        }
        if self._certificates:
            options["cert-file"] = self._certificates / "certificate.pem"
            options["key-file"] = self._certificates / "key.pem"
            options["trusted-ca-file"] = self._certificates / "authority.pem"
        return [*self.enter, str(self._program), *(f"--{name}={value}" for name, value in options.items()), *flags]

    @contextmanager
    def started(self, *flags: str, members: Sequence[RealEtcd] = ()) -> Iterator[subprocess.Popen[bytes]]:
        """Run the member, and kill it after the block. It may not serve yet when the block starts."""
        command = self.build_command(*flags, members=members)
        with self.log.open("ab") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                yield process
            finally:
                process.kill()


@contextmanager
def real_etcd(folder: Path, *flags: str, program: str = "etcd", certificates: Path | None = None) -> Iterator[str]:
    """Run a single member, and yield its URL."""
    member = RealEtcd(folder, program=program, certificates=certificates)
    with member.started(*flags):
        yield member.url

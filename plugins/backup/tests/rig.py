"""The service on the state machine in memory, with a folder as its target."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftkv_backup import cli_operations
from raftkv_backup.catalog import Catalog
from raftkv_backup.plugin import REQUEST_KEY
from raftkv_backup.service import run
from raftkv_backup.settings import BackupSettings
from raftkv_backup.target import Target

from raftkv_core import commands
from raftkv_testing.in_memory_store import MachineStore
from tests.support.commands import run_here
from tests.support.waiting import until

RECENT = ("--max-age", "1h")
"""Lets `raftkv backups verify` pass without a cluster."""
EPOCH = (b"h" * 16).hex()
SECRET = "hunter2"


def write_credentials(folder: Path, port: int, **changed: str) -> Path:
    """Return a file with static credentials for an S3 server on loopback."""
    values = {"AWS_ACCESS_KEY_ID": f"id-{SECRET}", "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": "us-east-1"}
    values |= {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}", "AWS_ALLOW_HTTP": "true", **changed}
    (file := folder / "backup.env").write_text("".join(f"{name}={value}\n" for name, value in values.items()))
    return file


class Site:
    """A target with its key, and the commands that read it."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.target, self.key_file = folder, folder / "target", folder / "backup.key"
        self.target.mkdir()
        key, self.recipient = cli_operations.make_key()
        self.key_file.write_text(key)
        self.environ = {"RAFTKV_BACKUP_TARGET": str(self.target), "RAFTKV_BACKUP_KEY_FILE": str(self.key_file)}

    def command(self, *words: str) -> tuple[int, str]:
        ended = run_here(*words, environ=self.environ)
        return ended.returncode, (ended.stdout + ended.stderr).decode()

    def answer(self, *words: str) -> Any:
        ended = run_here("backups", *words, "--json", environ=self.environ)
        assert ended.returncode == 0, ended.stderr
        return json.loads(ended.stdout)

    def verify(self, *words: str) -> Any:
        return self.answer("verify", *RECENT, *words)

    def objects(self) -> dict[str, bytes]:
        files = (path for path in self.target.rglob("*") if path.is_file())
        return {str(path.relative_to(self.target)): path.read_bytes() for path in files}


class Rig(Site):
    """Create it on a running loop."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.store = MachineStore()

    @asynccontextmanager
    async def service(self, **changed: Any) -> AsyncIterator[None]:
        given = {"target": str(self.target), "recipients": (self.recipient,), "interval_s": 0.01, **changed}
        self.store.metrics.clear()
        self.store.findings.clear()
        task = asyncio.ensure_future(run(self.store, BackupSettings(**given)))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    def figure(self, name: str) -> float:
        return self.store.metrics.get("backup", {}).get(name, -1)

    @property
    def findings(self) -> dict[str, str]:
        return {each.check: each.summary for each in self.store.findings.get("backup", ())}

    @property
    def catalog(self) -> Catalog:
        return Catalog.read(Target(str(self.target)), EPOCH)

    async def saved(self) -> None:
        """Wait until the service has nothing left to write."""
        await until(lambda: self.figure("saved_revision") == self.store.revision)
        await until((self.target / (await self.store.status())["history_id"] / "members/node1").exists)

    async def put(self, key: str, value: bytes = b"1") -> None:
        """Write, and wait for the upload."""
        self.store.put(key.encode(), value)
        await self.saved()

    async def full(self) -> None:
        """Ask for a full backup, and wait for it."""
        self.store.put(REQUEST_KEY.encode(), b"")
        self.store.apply(commands.delete(REQUEST_KEY.encode()))
        await until(lambda: self.figure("full_revision") == self.store.revision)

    async def rounds(self, count: int) -> None:
        """Wait until the service has read the status and reported so many times; it cuts about as often."""
        for _ in range(count):
            last = self.store.metrics.get("backup")
            await until(lambda: self.store.metrics.get("backup") is not last)  # noqa: B023

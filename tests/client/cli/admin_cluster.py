"""A served store for the commands that need an admin."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands import run_here


class Cluster:
    """A served store whose token file makes an admin, and commands as any of its callers."""

    def __init__(self, served: Any, folder: Path) -> None:
        self.served, self.folder = served, folder
        self.url = f"http://127.0.0.1:{served.port}"

    def run(self, *words: str, caller: str = "boss") -> tuple[int, str, str]:
        environ = {
            "RAFTKV_URL": self.url,
            "RAFTKV_MANAGEMENT_URL": f"http://127.0.0.1:{self.served.management.port}",
            "RAFTKV_TOKEN_FILE": str(self.folder / caller),
        }
        done = run_here(*words, environ=environ)
        return done.returncode, done.stdout.decode(), done.stderr.decode()

    def add(self, name: str, *rights: str, file: str = "") -> str:
        """Save a new token as a shell's `>` would, and return its id."""
        status, token, said = self.run("token", "add", name, *rights)
        assert status == 0, said
        (self.folder / (file or name)).write_text(token)
        return re.findall(r"the id (\w+);", said)[0]


@pytest.fixture
def cluster(serve: Callable[..., Any], tmp_path: Path) -> Cluster:
    (tmp_path / "boss").write_text("boss")
    return Cluster(serve(token_file=str(tmp_path / "boss")), tmp_path)

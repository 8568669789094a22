"""Remembers the environments that have passed on a commit, so that the matrix can be stopped and continued."""

from __future__ import annotations

import json
import subprocess
from dataclasses import asdict
from pathlib import Path

from tools.testing.matrix_report import Result

__all__ = ["Passed"]


class Passed:
    """A cache of passing results for the current commit. It is disabled while the working tree has changes."""

    def __init__(self, root: Path, folder: Path) -> None:
        self._root = root
        self._commit = self._clean_commit()
        self._folder = folder / self._commit

    def find(self, environment: str) -> Result | None:
        file = self._folder / f"{environment}.json"
        return Result(**json.loads(file.read_text())) if self._commit and file.exists() else None

    def note(self, result: Result) -> None:
        """Save a passing result, or delete the environment's saved result if it has failed."""
        file = self._folder / f"{result.environment}.json"
        if self._commit and self._clean_commit() == self._commit:
            file.unlink(missing_ok=True)
            if result.ok:
                self._folder.mkdir(parents=True, exist_ok=True)
                (draft := file.with_suffix(".new")).write_text(json.dumps(asdict(result)))
                draft.replace(file)

    def _clean_commit(self) -> str:
        command = ["git", "status", "--porcelain=v2", "--branch"]
        done = subprocess.run(command, cwd=self._root, capture_output=True, check=False)  # noqa: S603 - fixed argv
        lines = done.stdout.decode().splitlines()
        return lines[0].split()[-1] if lines and all(line.startswith("#") for line in lines) else ""

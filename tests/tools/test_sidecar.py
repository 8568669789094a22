"""The sidecar's program is built where possible; otherwise a message explains the consequences."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from plugins.consensus_sidecar_grpc import packing
from tools import sidecar


@pytest.fixture
def binary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path of a program that cannot be built."""

    def fail(_program: object) -> Path:
        raise RuntimeError("no Go")

    monkeypatch.setattr(sidecar, "build", fail)
    monkeypatch.setattr(sidecar, "BINARY", tmp_path / "program")
    return tmp_path / "program"


def run(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    monkeypatch.setattr(sys, "argv", ["tools.sidecar", *arguments])
    return sidecar.main()


def test_optional_build_failure_only_warns(
    binary: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The warning says what failed, what the consequence is, and whether an old program exists."""
    assert run(monkeypatch, "--optional") == 0
    output, errors = capsys.readouterr()
    assert (output, errors.endswith("no Go\nSo this engine does not run here.\n")) == ("", True), errors
    binary.touch()
    assert run(monkeypatch, "--optional") == 0
    assert "runs the program built from older sources." in capsys.readouterr().err


def test_required_build_failure_is_fatal(
    binary: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`make sidecar` and `make check` stop at a failed build."""
    assert run(monkeypatch) == 1
    assert capsys.readouterr().err == "error: no Go\n"
    assert not binary.exists()


def test_go_is_not_fetched_if_the_binary_is_current(binary: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine without Go and network uses a program that was built for it elsewhere."""
    monkeypatch.setattr(sidecar, "go_here", lambda _module: None)
    binary.touch()
    packing.stamp_of(binary).write_text(packing.fingerprint(sidecar.MODULE, sidecar.VERSION))
    assert sidecar.install() == binary
    packing.stamp_of(binary).write_text("of other sources")
    with pytest.raises(RuntimeError, match="no Go"):
        sidecar.install()


def test_licence_file_matches_the_linked_modules() -> None:
    """`python -m tools.sidecar --generate` writes them, and its --check compares whole files."""
    kept = (sidecar.MODULE / sidecar.LICENSES).read_text()
    required = re.findall(r"^\t(\S+) (v\S+)", (sidecar.MODULE / "go.mod").read_text(), re.MULTILINE)
    assert len(required) > 20
    assert [name for name, version in required if f"{name}@{version}\n" not in kept] == []

"""Interpreters are found wherever they are, and only those that work."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.testing.interpreters import fetch_interpreter, find_interpreters


def fake_python(path: Path, answer: str) -> Path:
    """Create an executable that answers like a Python."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{answer}\n")
    path.chmod(0o755)
    return path


def says(version: str, release: str, path: Path, implementation: str = "cpython") -> str:
    return f'echo "{implementation} {version} {release} {path}"'


def test_pyenv_interpreters_are_found_off_the_path(tmp_path: Path) -> None:
    """An interpreter in pyenv's folder is found although it is not on PATH."""
    path = tmp_path / "pyenv/versions/3.12.9/bin/python3.12"
    fake_python(path, says("3 12", "3.12.9", path))
    (found,) = find_interpreters({"PATH": "/nowhere", "HOME": "/nowhere", "PYENV_ROOT": str(tmp_path / "pyenv")})
    assert (found.version, found.release, found.path) == ((3, 12), "3.12.9", path)


def test_failing_pyenv_shim_is_skipped(tmp_path: Path) -> None:
    """A shim of an inactive version does not hide the real interpreter behind it."""
    fake_python(tmp_path / "shims/python3.12", "echo 'command not found' >&2; exit 127")
    path = tmp_path / "home/.pyenv/versions/3.12.9/bin/python3.12"
    fake_python(path, says("3 12", "3.12.9", path))
    (found,) = find_interpreters({"PATH": str(tmp_path / "shims"), "HOME": str(tmp_path / "home")})
    assert found.path == path


def test_interpreters_are_sorted_and_deduplicated(tmp_path: Path) -> None:
    """If a version exists twice, the one on PATH wins. Other implementations are ignored."""
    for folder, version, release in (("a", "3.13", "3.13.1"), ("a", "3.10", "3.10.2"), ("b", "3.13", "3.13.0")):
        path = tmp_path / folder / f"python{version}"
        fake_python(path, says(version.replace(".", " "), release, path))
    fake_python(tmp_path / "a/python3.11", says("3 11", "3.11.1", tmp_path, implementation="pypy"))
    found = find_interpreters({"PATH": f"{tmp_path / 'a'}:{tmp_path / 'b'}", "HOME": "/nowhere"})
    assert [each.release for each in found] == ["3.10.2", "3.13.1"]


def test_missing_python_version_is_downloaded_once(tmp_path: Path) -> None:
    """A second call uses the cache. The download does not count as installed, so it changes no other run."""
    environ = {"PATH": str(tmp_path / "bin"), "HOME": str(tmp_path)}
    with pytest.raises(RuntimeError, match="install it, or micromamba"):
        fetch_interpreter((3, 14), environ)
    conda = fake_python(
        tmp_path / "bin/micromamba", 'case "$*" in *--quiet*) ;; *) echo no channel >&2; esac; exit 1'
    )
    with pytest.raises(RuntimeError, match="no channel"):
        fetch_interpreter((3, 14), environ)
    path = tmp_path / ".cache/raftkv-pythons/3.14/bin/python3.14"
    built = fake_python(tmp_path / "built", says("3 14", "3.14.0", path))
    fake_python(conda, f"export PATH=/usr/bin:/bin; install -D {built} {path}")
    assert fetch_interpreter((3, 14), environ).path == path
    conda.unlink()
    assert fetch_interpreter((3, 14), environ).path == path
    assert find_interpreters(environ) == []


def test_unreadable_directory_is_skipped(tmp_path: Path) -> None:
    """A folder such as root's after `su` raises no error. Here its name is too long, which stops root too."""
    closed = str(tmp_path / ("x" * 300))
    assert find_interpreters({"PATH": closed, "HOME": closed}) == []

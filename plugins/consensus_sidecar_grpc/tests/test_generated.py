"""The stubs match the current protocol."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tools.protocol import ROOT, SIDECAR

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib


@pytest.mark.install
def test_generated_grpc_stubs_are_up_to_date() -> None:
    """After changing proto/consensus.proto, run `python -m tools.protocol`."""
    assert SIDECAR.made() == SIDECAR.committed()


def test_dependency_minimums_match_the_generated_stubs() -> None:
    """The stubs refuse older libraries at import, so pip must not choose those."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    floors = {each.name: str(each.specifier) for each in map(Requirement, project["dependencies"])}
    protobuf = _found(SIDECAR.stubs / "consensus_pb2.py", r"# Protobuf Python Version: (.*)")
    grpcio = _found(SIDECAR.stubs / "consensus_pb2_grpc.py", r"GRPC_GENERATED_VERSION = '(.*)'")
    assert floors["protobuf"] == f">={Version(protobuf)}"
    assert floors["grpcio"] == f">={Version(grpcio)}"


def _found(path: Path, pattern: str) -> str:
    match = re.search(pattern, path.read_text("utf-8"))
    assert match is not None
    return match[1]

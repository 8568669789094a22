"""The README matches the code."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
import raftkv_consensus_sidecar_grpc
from raftkv_consensus_sidecar_grpc.plugin import SidecarSettings
from raftkv_consensus_sidecar_grpc.sidecar_consensus import SidecarConsensus

from plugins.consensus_sidecar_grpc.tests.one_node import OneNode

FOLDER = Path(raftkv_consensus_sidecar_grpc.__file__).parents[1]
README = (FOLDER / "README.md").read_text("utf-8")


def test_every_metric_is_documented(tmp_path: Path) -> None:
    """The README explains the numbers counted by the node, and those that docs-boundary.md lists for the sidecar."""
    table = README.partition("## Metrics")[2]
    explained = set(re.findall(r"`([a-z_]+)`", "".join(re.findall(r"^\| (`.*?) \|", table, re.MULTILINE))))
    promised = (FOLDER / "docs-boundary.md").read_text("utf-8").partition("## Metrics")[2]
    sidecars = set(re.findall(r"`([a-z_]+)`", promised)) - {"figures"}
    assert explained == sidecars | set(_counted_here(tmp_path))


def _counted_here(folder: Path) -> list[str]:
    engine = SidecarConsensus(OneNode(folder).make().context, SidecarSettings(program_file=sys.executable))
    return list(engine.status().figures)


@pytest.mark.parametrize("page", ["README.md", "docs-boundary.md"])
def test_documented_make_targets_exist(page: str) -> None:
    """Every `make X` is a target of the Makefile."""
    makefile = (FOLDER.parents[1] / "Makefile").read_text("utf-8")
    for target in set(re.findall(r"make (\w+)", (FOLDER / page).read_text("utf-8"))):
        assert re.search(rf"^{target}:", makefile, re.MULTILINE), target

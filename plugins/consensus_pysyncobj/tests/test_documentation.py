"""The manual's example, messages and metrics of this engine match the code."""

from __future__ import annotations

import re
from pathlib import Path

import raftkv_consensus_pysyncobj
from raftkv_consensus_pysyncobj.peer_status import PeerStatus

from raftkv_core.config import load_config
from raftkv_core.registry import Registry

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/run/clustering.md").read_text("utf-8")
EXAMPLES = re.findall(r"^```toml\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
SOURCES = "".join(
    path.read_text("utf-8") for path in sorted(Path(raftkv_consensus_pysyncobj.__file__).parent.glob("*.py"))
)


def test_readme_configuration_is_valid(tmp_path: Path) -> None:
    """The configuration of a node that joins passes the checks of a start."""
    (text,) = (each for each in EXAMPLES if "join_addr" in each and "auto_join" not in each)
    path = tmp_path / "raftkv.toml"
    path.write_text(text)
    resolution = load_config(path, environ={}, options={}, registry=Registry.discover())
    assert resolution.config.consensus.name == "pysyncobj"
    assert resolution.config.node.join_addr
    assert resolution.warnings == []


def test_documented_errors_exist_in_the_source() -> None:
    """The error messages in the table occur in the code."""
    page = (ROOT / "docs/run/troubleshooting.md").read_text("utf-8")
    table = page.partition("## Members that refuse each other")[2].partition("\n## ")[0]
    messages = re.findall(r"^\| `([^`]+)` \|", table, re.MULTILINE)
    assert len(messages) == 3
    joined = re.sub(r"\"\s*\n\s*f?\"", "", SOURCES)
    for message in messages:
        assert message in joined, message


def test_every_metric_is_documented() -> None:
    """The table has exactly the numbers that this engine adds."""
    page = (ROOT / "docs/reference/metrics.md").read_text("utf-8")
    table = page.partition("## The engine `pysyncobj`")[2].partition("\n## ")[0]
    source = SOURCES.partition("def metrics(self)")[2].partition("async def")[0]
    assert PeerStatus.metrics.__doc__ in source
    assert set(re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE)) == set(re.findall(r"\"(\w+)\":", source))

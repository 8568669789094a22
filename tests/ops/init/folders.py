"""Writes and reads the folders of `raftkv init`."""

from __future__ import annotations

import subprocess
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from raftkv_core.config import Config, load_config
from raftkv_core.registry import Registry
from tests.support.commands import said_here
from tools.docs.check import ROOT


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def configuration(folder: Path) -> Config:
    resolution = load_config(folder / "raftkv.toml", environ={}, options={}, registry=Registry.discover())
    assert resolution.warnings == []
    return resolution.config


BACKUP = ROOT / "tests/released/format-5/backup"


def init(*words: str | Path) -> subprocess.CompletedProcess[str]:
    done = said_here("init", *words)
    assert done.returncode == 0, done.stderr
    return done


def objects(cluster: Path) -> dict[str, Any]:
    found = [each for path in cluster.glob("kubernetes/*.yaml") for each in yaml.safe_load_all(path.read_text())]
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in found}


def mounted(manifests: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the files of the pods' projected volume."""
    for source in manifests["StatefulSet/kv"]["spec"]["template"]["spec"]["volumes"][0]["projected"]["sources"]:
        if "secret" in source:
            data = manifests[f"Secret/{source['secret']['name']}"]["data"]
            yield from ((name, b64decode(content).decode()) for name, content in data.items())
        else:
            yield from manifests[f"ConfigMap/{source['configMap']['name']}"]["data"].items()

"""Resolves a configuration against made-up plugins."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from raftkv_core.config import Resolution, load_config
from raftkv_core.errors import ConfigError
from raftkv_core.hookspecs import ConsensusPlugin, Listener, StoragePlugin, TransportPlugin
from raftkv_core.registry import Registry
from raftkv_testing.registry import registry_of

RAFT = "consensus.use = 'raft'\n"


def registry(*bound: Listener) -> Registry:
    """A replicated engine, a durable storage, and a transport that listens there."""
    return registry_of(
        ConsensusPlugin("raft", "a:B", lambda _settings: frozenset({"replicated", "membership"})),
        StoragePlugin("lmdb", "a:B", lambda _settings: frozenset({"durable", "shared_readers"})),
        TransportPlugin("http", command=lambda _settings: ["true"], listeners=lambda _settings: bound),
    )


def resolve(
    tmp_path: Path, text: str, bound: Sequence[Listener] = (), options: Mapping[str, Any] | None = None
) -> Resolution:
    file = tmp_path / "raftkv.toml"
    file.write_text(text)
    return load_config(file, environ={}, options=options or {}, registry=registry(*bound))


def refusal(tmp_path: Path, text: str, bound: Sequence[Listener] = ()) -> str:
    with pytest.raises(ConfigError) as caught:
        resolve(tmp_path, text, bound)
    return str(caught.value).replace(str(tmp_path / "raftkv.toml"), "FILE")

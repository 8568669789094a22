"""Reads the plugin matrix from tox.ini, so that its engines are listed in one place."""

from __future__ import annotations

import itertools
from configparser import ConfigParser
from pathlib import Path


def read_engine_pairs() -> list[tuple[str, str]]:
    """Return each storage engine with each consensus engine, from an `env_list` such as `{a,b}-{c,d}`."""
    tox_ini = ConfigParser(interpolation=None)
    tox_ini.read(Path(__file__).parents[2] / "tox.ini")
    storages, consensus_engines = (factor.strip("{}").split(",") for factor in tox_ini["tox"]["env_list"].split("-"))
    return list(itertools.product(storages, consensus_engines))

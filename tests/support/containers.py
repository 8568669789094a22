"""Dockerfile and docker-compose.yml as data, for tests on machines without a container engine."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import yaml

__all__ = ["COMPOSE", "Image", "Instruction", "instructions", "stages"]

ROOT = Path(__file__).resolve().parents[2]
COMPOSE: Mapping[str, Any] = yaml.safe_load((ROOT / "docker-compose.yml").read_text("utf-8"))


class Instruction(NamedTuple):
    """One instruction of the Dockerfile, with its continuation lines."""

    name: str
    text: str


def instructions() -> list[Instruction]:
    """Return the instructions in order, without comments."""
    lines = [line for line in (ROOT / "Dockerfile").read_text("utf-8").splitlines() if not line.startswith("#")]
    joined = re.sub(r"\\\n\s*", "", "\n".join(lines))
    return [Instruction(*line.split(maxsplit=1)) for line in joined.splitlines() if line]


def stages() -> list[list[Instruction]]:
    """Return the stages, each starting with its FROM. Instructions before the first are left out."""
    found: list[list[Instruction]] = []
    for each in instructions():
        if each.name == "FROM":
            found.append([])
        if found:
            found[-1].append(each)
    return found


class Image:
    """The settings that the last stage gives every container."""

    def __init__(self) -> None:
        by_name: dict[str, list[str]] = {}
        for each in stages()[-1]:
            by_name.setdefault(each.name, []).append(each.text)
        self.environment = dict(pair.partition("=")[::2] for text in by_name["ENV"] for pair in shlex.split(text))
        [entrypoint], [command] = by_name["ENTRYPOINT"], by_name["CMD"]
        self.entrypoint: list[str] = json.loads(entrypoint)
        self.command: list[str] = json.loads(command)
        [self.user] = by_name["USER"]
        self.volumes = by_name["VOLUME"]
        self.ports = [int(port) for text in by_name["EXPOSE"] for port in text.split()]
        [self.run] = by_name["RUN"]
        [check] = by_name["HEALTHCHECK"]
        self.healthcheck: list[str] = json.loads(check.partition("CMD ")[2])

"""Cluster-wide settings that affect the state machine. They are stored with the data and change only through Raft."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.errors import InvalidRequest

__all__ = ["DEFAULTS", "SETTINGS", "SETTINGS_ADDED", "Setting", "check_settings", "settings_warnings"]


class Setting(NamedTuple):
    """A replicated setting: its default, smallest and largest value, and its description."""

    default: int
    minimum: int
    maximum: int
    doc: str


SETTINGS: Final[Mapping[str, Setting]] = MappingProxyType(
    {
        "format": Setting(1, 1, 1, "kept for later formats; 1 is the only value"),
        "history_revisions": Setting(
            100_000,
            0,
            1 << 62,
            "How many of the newest revisions are kept for watches and older reads.",
        ),
        "history_bytes": Setting(
            128 << 20,
            0,
            1 << 62,
            "How many bytes of changes are kept. The stricter of the two limits applies.",
        ),
        "dedupe_ttl_ms": Setting(
            600_000, 1_000, 86_400_000, "How many milliseconds an idempotency key is remembered."
        ),
        "dedupe_keys": Setting(
            100_000,
            0,
            100_000_000,
            "How many idempotency keys are remembered. New keys beyond that get 429.",
        ),
        "dedupe_bytes": Setting(
            64 << 20,
            0,
            1 << 40,
            "How many bytes idempotency keys and their results may take. New keys beyond that get 429.",
        ),
        "dedupe_outcome_bytes": Setting(
            4_096,
            0,
            65_536,
            "A larger result is not kept, so a retry learns only that it was applied.",
        ),
        "tick_ms": Setting(1_000, 100, 60_000, "How many milliseconds the cluster's clock advances in one step."),
    }
)

DEFAULTS: Final[Mapping[str, int]] = MappingProxyType({name: s.default for name, s in SETTINGS.items()})

SETTINGS_ADDED: Final[Mapping[str, int]] = MappingProxyType({"dedupe_bytes": 64 << 20})
"""Settings that the first release did not have, with their values for stores that do not name them. These values must
never change, even if the defaults do."""


def check_settings(changes: Mapping[str, int]) -> None:
    """Raise InvalidRequest for an unknown name, or a value of the wrong type or out of range."""
    for name, value in changes.items():
        setting = SETTINGS.get(name)
        if setting is None:
            known = ", ".join(each for each in SETTINGS if each != "format")  # which has no effect
            raise InvalidRequest(f"there is no setting {safe_repr(name)}; known: {known}", code="unknown_setting")
        if type(value) is not int or not setting.minimum <= value <= setting.maximum:
            raise InvalidRequest(
                f"{name} must be an integer from {setting.minimum} to {setting.maximum}, not {safe_repr(value)}",
                code="bad_setting",
            )


def settings_warnings(settings: Mapping[str, int]) -> dict[str, str]:
    """Return a warning for each valid setting that makes ordinary requests fail, by the setting's name."""
    effect = "refuses every write with an idempotency key, and so those of the Python client and the command line"
    return {name: f"{name} = 0 {effect}" for name in ("dedupe_keys", "dedupe_bytes") if settings.get(name) == 0}

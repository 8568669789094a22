"""Checks whether a node could start from its files as they are now, for `raftkv config check` and the doctor.

A running node does that in a process of its own, `python -m raftkv_server.process.preflight FILE`, which imports the
plugins that the file selects and that are installed now. It prints a `Verdict`. That takes about a second, so the
node first compares `fingerprint` with that of the last check, or of its start.
"""

from __future__ import annotations

import os
import site
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

import msgspec

import raftkv_core
from raftkv_core.commands.rules import check_rules
from raftkv_core.config import Config, SecuritySettings, load_config
from raftkv_core.config.checks import check_machine, load_selected
from raftkv_core.errors import ConfigError, InvalidRequest, RaftkvError
from raftkv_core.registry import Registry
from raftkv_core.registry.files import FILES
from raftkv_core.values import Finding
from raftkv_server.process.addresses import missing_addresses
from raftkv_server.process.datadir import Layout
from raftkv_server.process.join_credentials import check_join_files

__all__ = ["BY_INIT", "ORIGIN", "Origin", "Verdict", "audit_rules", "check_start", "fingerprint"]

BY_INIT: Final = "written by `raftkv init`"
"""In the first line of such a configuration file."""
ORIGIN: Final = "RAFTKV_ORIGIN"
"""Environment variable of the node: its `Origin`, as JSON."""


class Origin(msgspec.Struct, frozen=True):
    """What the supervisor made a node's configuration from."""

    file: str = ""
    """Empty if there is none that could be read again."""
    fingerprint: str = ""
    warnings: list[str] = []
    files_variable: str | None = None
    """The operator's value of the variable `FILES`, which the supervisor overwrites for its children."""
    is_from_init: bool = False

    @classmethod
    def of(cls, config: Config, path: Path | None, warnings: list[str]) -> Origin:
        """Call this right after `load_config`."""
        file = str(path.absolute()) if path is not None and path.is_file() else ""
        file = "" if file.startswith(("/dev/fd/", "/dev/std", "/proc/")) else file
        is_from_init = bool(file) and BY_INIT.encode() in Path(file).read_bytes().partition(b"\n")[0]
        return cls(file, fingerprint(config, file), warnings, os.environ.get(FILES), is_from_init)

    def findings(self, config: Config) -> Iterator[Finding]:
        """`raftkv init` writes clusters for production, so theirs is the only lack of backups that is noted."""
        if self.is_from_init and all(each.name != "backup" for each in config.extensions.get("service", ())):
            remedy = (
                "If all machines are lost, so is the data. Unless you back it up in another way, give it a target"
            )
            yield Finding(
                "no_backups", "note", "no backups are set up", remedy, "raftkv init FOLDER --backup ADDRESS"
            )

    @classmethod
    def inherited(cls, config: Config) -> Origin:
        """Return the origin of this node. One that `raftkv serve` did not start has only its configuration."""
        text = os.environ.get(ORIGIN)
        return msgspec.json.decode(text, type=cls) if text else cls.of(config, None, [])


class Verdict(msgspec.Struct, frozen=True):
    """The result of a check."""

    config: Any
    """The `Config`; None if the file is unusable. After an upgrade, it is one of a newer release than its reader."""
    refusal: str = ""
    """Why the node would not start."""


def check_start(config: Config, registry: Registry) -> list[str]:
    """Raise ConfigError for a missing library, or an unusable file that the configuration names. Returns warnings."""
    load_selected(config, registry)
    check_join_files(config.node, Layout(config.node.data_dir))
    check_machine(config, registry, prepare=False)
    audit_rules(config.security)
    warnings: list[str] = []
    for selected in config.transports:
        if dry_run := registry.transport(selected.name).dry_run:
            warnings += resolve_name(dry_run)(config, registry)
    return warnings


def audit_rules(settings: SecuritySettings) -> list[str]:
    """Return `audit_prefixes` as rules. Raises ConfigError."""
    rules = [prefix.removesuffix("*") + "*" for prefix in settings.audit_prefixes]
    try:
        check_rules(rules)
    except InvalidRequest as error:
        raise ConfigError(f"security.audit_prefixes: {error}") from error
    return rules


def fingerprint(config: Config, file: str) -> str:
    """Return a text that changes with the configuration's file, the files that it names, and the installation."""
    paths = [file, sys.executable, raftkv_core.__file__, *config.plugin_files, *_named(msgspec.to_builtins(config))]
    return " ".join(_stamp(path) for path in sorted({*paths, *site.getsitepackages()}) if path)


def _named(value: Any) -> Iterator[str]:
    """Yield the values of all keys that end in `_file`, except the audit log, which the node itself writes."""
    for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
        if isinstance(each, Mapping | list):
            yield from _named(each)
        elif isinstance(each, str) and str(key).endswith("_file") and key != "audit_file":
            yield each


def _stamp(path: str) -> str:
    try:
        stat = Path(path).stat()
    except OSError:
        return "-"
    return f"{stat.st_ino}:{stat.st_size}:{stat.st_ctime_ns}"  # the last also changes with owner and mode


def _check(file: str) -> Verdict:
    """Without a file, check the resolved configuration on standard input."""
    config = None
    try:
        if file:
            registry = Registry.discover()
            config = load_config(Path(file), registry=registry).config
        else:
            config = Config.from_json(sys.stdin.buffer.read())
            registry = Registry.discover(config.disabled)
        check_start(config, registry)
        if address := next(missing_addresses(config, registry), None):
            raise ConfigError(f"it would wait for an address that this machine does not have: {address}")
    except RaftkvError as error:
        return Verdict(config, str(error))
    return Verdict(config)


if __name__ == "__main__":
    verdict = _check(sys.argv[1])
    sys.stdout.write(f"\n{msgspec.json.encode(verdict).decode()}")  # a plugin may have printed something

"""The sources of configuration: file, environment and options. Each value keeps its origin.

Each source yields its values for one tree of known keys (`Tree`), and raises an error for any other key. Conversion
and checks follow later (`checks.py`).
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module
from itertools import takewhile
from pathlib import Path
from typing import Any, Final, NamedTuple, Union

import msgspec

from raftkv_core._util.masking import is_secret, mask_secrets
from raftkv_core._util.schema import Field, choices, expected, fields
from raftkv_core._util.suggest import did_you_mean
from raftkv_core._util.text_files import read_text
from raftkv_core.errors import ConfigError

__all__ = [
    "INTERNAL_VARIABLES",
    "SHORT_VARIABLES",
    "Environment",
    "File",
    "Given",
    "KeyPath",
    "Tree",
    "option_values",
    "refuse",
    "tree_of",
    "variable",
]

INTERNAL_VARIABLES: Final = frozenset(
    {
        "RAFTKV_RESOLVED",
        "RAFTKV_READY_FD",
        "RAFTKV_LOCK_FD",
        "RAFTKV_PARENT_PID",
        "RAFTKV_WAIT_FD",
        "RAFTKV_INCIDENTS_FD",
        "RAFTKV_HEARTBEATS",
        "RAFTKV_ORIGIN",
        "RAFTKV_DEBUG",
        "RAFTKV_URL",
        "RAFTKV_MANAGEMENT_URL",
        "RAFTKV_CERT_FILE",
        "RAFTKV_TOKEN_FILE",
        "RAFTKV_MANAGEMENT_TOKEN_FILE",
        "RAFTKV_CA_FILE",
        "RAFTKV_LOCK_TOKEN",
        "RAFTKV_TYPE",
        "RAFTKV_KEY",
        "RAFTKV_KEY_BASE64",
        "RAFTKV_REVISION",
        *(f"RAFTKV_BACKUP_{name}" for name in ("TARGET", "KEY_FILE", "CREDENTIALS_FILE")),
    }
)
"""Variables that are not node settings. raftkv's processes, commands and clients read them, or set them for the
programs that they run."""

SHORT_VARIABLES: Final[Mapping[str, str]] = {
    "NODE_ID": "node.id",
    "BOOTSTRAP": "node.bootstrap",
    "JOIN_ADDR": "node.join_addr",
}
"""Short names of three keys, kept from RaftKV's predecessor. `RAFTKV_NODE__ID` overrides NODE_ID."""

_PREFIX: Final = "RAFTKV_"
_PLUGINS_HINT: Final = "put `plugins = [...]` above the first table, or write `files = [...]` in [plugins]"
_SERVICE_LINK = re.compile(r"RAFTKV_(SERVICE_(HOST|PORT)|PORT)(_|$)")
_KEY = r"""(?:[A-Za-z0-9_-]+|"[^"\n]*"|'[^'\n]*')"""
_DOTTED = rf"{_KEY}(?:\s*\.\s*{_KEY})*"
_LINE = re.compile(rf"\s*(?:\[\[?\s*(?P<table>{_DOTTED})\s*\]|(?P<key>{_DOTTED})\s*=)")

KeyPath = tuple[str, ...]
Tree = dict[str, Union[Field, "Tree", None]]
"""The known configuration keys, nested by table.

None marks the table of an unusable plugin, whose keys are unknown.
"""


class Given(NamedTuple):
    """One configured value and its origin."""

    path: KeyPath
    field: Field
    value: Any
    origin: str
    """Where the value was set, as shown in errors and by `config show --origin`."""
    text: bool
    base: Path
    """The directory against which relative paths are resolved."""


def tree_of(schema: type[msgspec.Struct]) -> Tree:
    """Return a schema's valid configuration keys as nested dictionaries, with a `Field` for each option."""
    return {key: tree_of(field.table) if field.table else field for key, field in fields(schema).items()}


def variable(path: KeyPath) -> str:
    """Return the environment variable for a key, such as `RAFTKV_STORAGE__LMDB__MAP_SIZE`."""
    return _PREFIX + "__".join(part.upper().replace("-", "_") for part in path)


class File:
    """Configuration source that reads a TOML file."""

    def __init__(self, path: Path) -> None:
        # imported here because most commands read no file
        toml: Any = import_module("tomllib" if sys.version_info >= (3, 11) else "tomli")
        self.path = path
        self.base = path.absolute().parent
        self._lines: dict[KeyPath, int] | None = None
        try:
            self._text = read_text(path)
        except ConfigError as error:
            if isinstance(error.__cause__, FileNotFoundError):
                raise ConfigError(f"{path} does not exist; `raftkv config new {path}` creates it") from None
            raise

        try:
            self.table: dict[str, Any] = toml.loads(self._text)
        except toml.TOMLDecodeError as error:
            raise ConfigError(f"{path} is not valid TOML: {error}{_remedy(self._text, str(error))}") from None

        if isinstance(self.table.get("plugins"), list):  # short for `[plugins] files`
            self.table["plugins"] = {"files": self.table["plugins"]}

    def at(self, path: KeyPath) -> str:
        """Return `FILE:LINE` of a key or table, or of the closest table above it; `FILE` if there is none."""
        if self._lines is None:
            self._lines = _lines(self._text)
        for length in range(len(path), 0, -1):
            line = self._lines.get(path[:length])
            if line:
                return f"{self.path}:{line}"
        return str(self.path)

    def values(self, section: str, tree: Tree) -> Iterator[Given]:
        """Yield the file's values in one section."""
        if section in self.table:
            yield from self._walk((section,), self.table[section], tree)

    def _walk(self, path: KeyPath, table: Any, tree: Tree) -> Iterator[Given]:
        """Yield the values in a table and its nested tables. Raises ConfigError for a key that `tree` lacks."""
        if not isinstance(table, dict):
            raise ConfigError(f"{self.at(path)}: {'.'.join(path)} is a table: write it as [{'.'.join(path)}]")
        for key, value in table.items():
            here = (*path, key)
            if key not in tree:
                hint = _PLUGINS_HINT if key == "plugins" else choices(key, tree)
                raise ConfigError(f"{self.at(here)}: unknown key {'.'.join(here)}; {hint}")
            node = tree[key]
            if isinstance(node, dict):
                yield from self._walk(here, value, node)
            elif node is not None:
                yield Given(here, node, value, self.at(here), False, self.base)


class Environment:
    """Configuration source that reads `RAFTKV_<SECTION>__<KEY>` and `SHORT_VARIABLES`.

    Empty variables are ignored.
    """

    def __init__(self, environ: Mapping[str, str], sections: Mapping[str, Any]) -> None:
        self._ours = {
            name: value
            for name, value in environ.items()
            if name.startswith(_PREFIX) and name not in INTERNAL_VARIABLES and value != ""
        }
        self._short = {name: environ[name] for name in SHORT_VARIABLES if environ.get(name)}
        for name in self._ours:
            if self._parts(name)[0] not in {variable((section,))[len(_PREFIX) :] for section in sections}:
                raise self._unknown(name, [variable((section,)) + "__…" for section in sections])

    def tables(self, section: str) -> dict[str, str]:
        """Map each sub-table of `section` that the environment sets (in lower case) to one variable that sets it."""
        tables = {}
        for name in self._ours:
            parts = self._parts(name)
            if len(parts) > 2 and parts[0] == section.upper():
                tables[parts[1].lower()] = name
        return tables

    def values(self, section: str, tree: Tree) -> Iterator[Given]:
        """Yield the values that the environment sets in one section, those of `SHORT_VARIABLES` first."""
        known = {variable(path): (path, field) for path, field in _flat((section,), tree)}
        unusable_prefixes = tuple(variable((section, key)) + "__" for key, node in tree.items() if node is None)
        for name, value in {**self._short, **self._ours}.items():
            full_name = variable(tuple(SHORT_VARIABLES[name].split("."))) if name in SHORT_VARIABLES else name
            if self._parts(full_name)[0] != section.upper() or full_name.startswith(unusable_prefixes):
                continue
            if full_name not in known:
                raise self._unknown(name, known)
            path, field = known[full_name]
            yield Given(path, field, value, f"environment {name}", True, Path.cwd())

    @staticmethod
    def _parts(name: str) -> list[str]:
        return name[len(_PREFIX) :].split("__")

    @staticmethod
    def _unknown(name: str, known: Mapping[str, Any] | list[str]) -> ConfigError:
        """Build the error for an unknown environment variable, with the most helpful hint."""
        if _SERVICE_LINK.match(name):
            return ConfigError(
                f"environment variable {name} is not a raftkv option. Kubernetes sets it for a service called "
                "raftkv: set enableServiceLinks: false, or rename the service"
            )

        section, _, rest = name.partition("__")
        suggestion = did_you_mean(name, known)
        if not rest:
            hint = "; options have the form RAFTKV_<SECTION>__<KEY>, with two underscores"
        elif suggestion:
            hint = ""
        else:
            in_section = [other for other in known if other.startswith(section + "__")]
            hint = f"; expected one of: {', '.join(in_section or known)}"

        return ConfigError(f"environment variable {name} is not known{hint}.{suggestion}")


def _flat(path: KeyPath, tree: Tree) -> Iterator[tuple[KeyPath, Field]]:
    for key, node in tree.items():
        if isinstance(node, dict):
            yield from _flat((*path, key), node)
        elif node is not None:
            yield (*path, key), node


def option_values(options: Mapping[str, Any], section: str, tree: Tree) -> Iterator[Given]:
    """Yield the options of one section, given by dotted key (`storage.use`); strings are parsed as text."""
    known = {".".join(path): (path, field) for path, field in _flat((section,), tree)}
    for key, value in options.items():
        if key.split(".")[0] != section:
            continue
        if key not in known:
            raise ConfigError(f"option {key} is not known; {choices(key, known)}")
        path, field = known[key]
        yield Given(path, field, value, "option", isinstance(value, str), Path.cwd())


def refuse(given: Given, error: ValueError) -> ConfigError:
    """Build the ConfigError for an invalid value, leaving secrets out of the message."""
    shown = "" if is_secret(given.path[-1]) else f" = {mask_secrets(given.value, given.path[-1])!r}"
    return ConfigError(f"{given.origin}: {'.'.join(given.path)}{shown}: {error or expected(given.field)}")


def _remedy(text: str, error: str) -> str:
    """Return a hint to append to the message of a common TOML syntax error, or ""."""
    if re.search(r"(?ms)^plugins\s*=.*^\[plugins]", text):
        return "; beside a table [plugins], write `plugins = [...]` as `files = [...]` in it"
    twice = re.match(r"Cannot declare .* twice \(at line (\d+)", error)
    if twice:
        lines_below = text.split("\n")[int(twice[1]) :]
        keys_and_tables = filter(None, map(_LINE.match, lines_below))
        keys = ", ".join(takewhile(bool, (line["key"] for line in keys_and_tables)))  # up to the next table
        return f"; set {keys or 'its keys'} in the first table of that name, and remove the second"
    return '; quote strings ("node1"); write true and false in lower case' if "Invalid value" in error else ""


def _lines(text: str) -> dict[KeyPath, int]:
    """Return the line numbers of tables and keys, which TOML parsers do not provide. A line inside a multi-line
    string may cause a wrong line number in an error, but never a wrong value."""
    found: dict[KeyPath, int] = {}
    table: KeyPath = ()
    for number, line in enumerate(text.splitlines(), 1):
        match = _LINE.match(line)
        if match is None:
            continue
        parts = tuple(part.strip("\"'") for part in re.findall(_KEY, match["table"] or match["key"]))
        if match["table"]:
            table = parts
        path = table if match["table"] else table + parts
        for length in range(1, len(path) + 1):
            found.setdefault(path[:length], number)

    return found

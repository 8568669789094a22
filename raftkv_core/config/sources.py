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

_DEPTH_MAX: Final = 100
"""The deepest nesting of arrays and tables in a file. The code that validates them recurses."""
_PREFIX: Final = "RAFTKV_"
_PLUGINS_HINT: Final = "put `plugins = [...]` above the first table, or write `files = [...]` in [plugins]"
_SERVICE_LINK = re.compile(r"RAFTKV_(SERVICE_(HOST|PORT)|PORT)(_|$)")
_KEY = r"""(?:[A-Za-z0-9_-]+|"[^"\n]*"|'[^'\n]*')"""
_DOTTED = rf"{_KEY}(?:\s*\.\s*{_KEY})*"
_TABLE_OR_KEY_LINE = re.compile(rf"\s*(?:\[\[?\s*(?P<table>{_DOTTED})\s*\]|(?P<key>{_DOTTED})\s*=)")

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
        """Read and parse the TOML file at `path`. Raises ConfigError with a remedy."""
        # The parser is imported here, because most commands read no file.
        toml: Any = import_module("tomllib" if sys.version_info >= (3, 11) else "tomli")
        self.path = path
        self.base = path.absolute().parent
        self._line_numbers: dict[KeyPath, int] | None = None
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
        except ValueError:
            raise ConfigError(f"{path} has a number with too many digits; correct it") from None
        except RecursionError:
            raise _nesting_error(path) from None
        if _is_nested_too_deeply(self.table):
            raise _nesting_error(path)

        # `plugins = [...]` is short for `files = [...]` in the table `[plugins]`.
        if isinstance(self.table.get("plugins"), list):
            self.table["plugins"] = {"files": self.table["plugins"]}

    def at(self, path: KeyPath) -> str:
        """Return `FILE:LINE` of a key or table, or of the closest table above it; `FILE` if there is none."""
        if self._line_numbers is None:
            self._line_numbers = _find_line_numbers(self._text)
        for length in range(len(path), 0, -1):
            line = self._line_numbers.get(path[:length])
            if line:
                return f"{self.path}:{line}"
        return str(self.path)

    def values(self, section: str, tree: Tree) -> Iterator[Given]:
        """Yield the file's values in one section."""
        if section in self.table:
            yield from self._walk((section,), self.table[section], tree)

    def _walk(self, path: KeyPath, table: Any, allowed_keys: Tree) -> Iterator[Given]:
        """Yield the values in the TOML table at `path` and in its subtables. Raises ConfigError for an unknown key.

        `allowed_keys` maps each key to its `Field`, to a subtable's keys, or to None if its values are to be ignored.
        """
        if not isinstance(table, dict):
            raise ConfigError(f"{self.at(path)}: {'.'.join(path)} is a table: write it as [{'.'.join(path)}]")
        for key, value in table.items():
            key_path = (*path, key)
            if key not in allowed_keys:
                hint = _PLUGINS_HINT if key == "plugins" else choices(key, allowed_keys)
                raise ConfigError(f"{self.at(key_path)}: unknown key {'.'.join(key_path)}; {hint}")
            field_or_subtable = allowed_keys[key]
            if isinstance(field_or_subtable, dict):
                yield from self._walk(key_path, value, field_or_subtable)
            elif field_or_subtable is not None:
                yield Given(key_path, field_or_subtable, value, origin=self.at(key_path), text=False, base=self.base)


class Environment:
    """Configuration source that reads `RAFTKV_<SECTION>__<KEY>` and `SHORT_VARIABLES`.

    Empty variables are ignored.
    """

    def __init__(self, environ: Mapping[str, str], sections: Mapping[str, Any]) -> None:
        self._prefixed_variables = {
            name: value
            for name, value in environ.items()
            if name.startswith(_PREFIX) and name not in INTERNAL_VARIABLES and value != ""
        }
        self._short_variables = {name: environ[name] for name in SHORT_VARIABLES if environ.get(name)}
        for name in self._prefixed_variables:
            if self._split_name(name)[0] not in {variable((section,))[len(_PREFIX) :] for section in sections}:
                raise self._unknown_variable_error(name, [variable((section,)) + "__…" for section in sections])

    def tables(self, section: str) -> dict[str, str]:
        """Map each sub-table of `section` that the environment sets (in lower case) to one variable that sets it."""
        tables = {}
        for name in self._prefixed_variables:
            parts = self._split_name(name)
            if len(parts) > 2 and parts[0] == section.upper():
                tables[parts[1].lower()] = name
        return tables

    def values(self, section: str, tree: Tree) -> Iterator[Given]:
        """Yield the values that environment variables set in one section, whose allowed keys are `tree`.

        Short aliases such as NODE_ID come first, so that their full forms override them. Raises ConfigError.
        """
        key_by_variable = {variable(path): (path, field) for path, field in _flatten_tree((section,), tree)}
        unusable_plugins = [name for name, subtable in tree.items() if subtable is None]
        ignored_prefixes = tuple(variable((section, name)) + "__" for name in unusable_plugins)
        for name, value in {**self._short_variables, **self._prefixed_variables}.items():
            full_name = _expand_short_variable(name)
            is_in_section = self._split_name(full_name)[0] == section.upper()
            if not is_in_section or full_name.startswith(ignored_prefixes):
                continue
            if full_name not in key_by_variable:
                raise self._unknown_variable_error(name, key_by_variable)
            path, field = key_by_variable[full_name]
            yield Given(path, field, value, origin=f"environment {name}", text=True, base=Path.cwd())

    @staticmethod
    def _split_name(name: str) -> list[str]:
        return name[len(_PREFIX) :].split("__")

    @staticmethod
    def _unknown_variable_error(name: str, known: Mapping[str, Any] | list[str]) -> ConfigError:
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


def _expand_short_variable(name: str) -> str:
    """Return the full name of a variable in `SHORT_VARIABLES`, and any other name unchanged."""
    return variable(tuple(SHORT_VARIABLES[name].split("."))) if name in SHORT_VARIABLES else name


def _flatten_tree(path: KeyPath, tree: Tree) -> Iterator[tuple[KeyPath, Field]]:
    for key, node in tree.items():
        if isinstance(node, dict):
            yield from _flatten_tree((*path, key), node)
        elif node is not None:
            yield (*path, key), node


def option_values(options: Mapping[str, Any], section: str, tree: Tree) -> Iterator[Given]:
    """Yield the options of one section, given by dotted key (`storage.use`); strings are parsed as text."""
    known = {".".join(path): (path, field) for path, field in _flatten_tree((section,), tree)}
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


def _is_nested_too_deeply(value: Any, depth: int = 0) -> bool:
    """Return whether a value exceeds `_DEPTH_MAX`. Dotted keys can, as the parser nests them without recursion."""
    if not isinstance(value, dict | list):
        return False
    members = value.values() if isinstance(value, dict) else value
    return depth > _DEPTH_MAX or any(_is_nested_too_deeply(each, depth + 1) for each in members)


def _nesting_error(path: Path) -> ConfigError:
    return ConfigError(f"{path} has arrays or tables that are nested too deeply; flatten them")


def _remedy(text: str, error: str) -> str:
    """Return a hint to append to the message of a common TOML syntax error, or ""."""
    if re.search(r"(?ms)^plugins\s*=.*^\[plugins]", text):
        return "; beside a table [plugins], write `plugins = [...]` as `files = [...]` in it"
    twice = re.match(r"Cannot declare .* twice \(at line (\d+)", error)
    if twice:
        lines_below = text.split("\n")[int(twice[1]) :]
        keys_and_tables = filter(None, map(_TABLE_OR_KEY_LINE.match, lines_below))
        # A table's header has no key, so the list ends at the next table.
        keys = ", ".join(takewhile(bool, (line["key"] for line in keys_and_tables)))
        return f"; set {keys or 'its keys'} in the first table of that name, and remove the second"
    return '; quote strings ("node1"); write true and false in lower case' if "Invalid value" in error else ""


def _find_line_numbers(text: str) -> dict[KeyPath, int]:
    """Return the first line on which each table and key of a TOML text appears; TOML parsers do not provide it.

    A line inside a multi-line string may cause a wrong line number in an error, but never a wrong value.
    """
    line_numbers: dict[KeyPath, int] = {}
    current_table: KeyPath = ()
    for line_number, line in enumerate(text.splitlines(), 1):
        match = _TABLE_OR_KEY_LINE.match(line)
        if match is None:
            continue
        if match["table"]:
            current_table = _split_dotted_key(match["table"])
            path = current_table
        else:
            path = current_table + _split_dotted_key(match["key"])
        # A dotted name such as `a.b.c` also defines the tables `a` and `a.b`.
        for length in range(1, len(path) + 1):
            line_numbers.setdefault(path[:length], line_number)

    return line_numbers


def _split_dotted_key(dotted_key: str) -> KeyPath:
    return tuple(part.strip("\"'") for part in re.findall(_KEY, dotted_key))

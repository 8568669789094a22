"""Types shared by all import and export formats: the format enum, parsed rows, and errors."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv_client.errors import InvalidRequest

__all__ = [
    "BadFile",
    "Contents",
    "ExportFormat",
    "Format",
    "Row",
    "Unfit",
    "check_prefix",
    "key_name",
    "unix_lines",
]


class Format(str, Enum):
    """A file format. These are the choices of `raftkv import --format`."""

    ndjson = "ndjson"
    env = "env"
    json = "json"
    yaml = "yaml"
    toml = "toml"
    csv = "csv"
    tsv = "tsv"
    consul = "consul"
    etcd = "etcd"
    properties = "properties"

    @property
    def is_relative(self) -> bool:
        """Whether this is a configuration file format, in which keys are relative to the prefix."""
        return self in (Format.env, Format.json, Format.yaml, Format.toml, Format.properties)

    @property
    def has_types(self) -> bool:
        """Whether the format distinguishes strings from numbers, booleans and lists."""
        return self in (Format.json, Format.yaml, Format.toml)

    @property
    def is_line_based(self) -> bool:
        """Whether a truncated file in this format may still parse."""
        return self in (Format.env, Format.yaml, Format.toml, Format.csv, Format.tsv, Format.properties)


if TYPE_CHECKING:
    # Type checkers cannot follow an enum whose members are computed.
    ExportFormat = Format
else:
    ExportFormat = Enum(
        "ExportFormat", {each.name: each.value for each in Format if each is not Format.properties}, type=str
    )
    """The choices of `raftkv export --format`."""


class BadFile(Exception):
    """A file cannot be imported. The message is printed after the file name. `line` is 0 if unknown."""

    def __init__(self, cause: str, line: int = 0) -> None:
        super().__init__(f"line {line}: {cause}" if line else cause)


class Unfit(Exception):
    """Raised on export if a key or its value cannot be represented in the chosen format."""

    def __init__(self, key: bytes, cause: str) -> None:
        super().__init__(cause)
        self.key = key


class Row(NamedTuple):
    """A key with its value."""

    key: bytes
    value: bytes
    line: int = 0
    """The line number in the file; 0 if unknown."""
    is_leased: bool = False
    options: Mapping[str, Any] = {}
    """More fields of its put: `content_type` and `ttl_s`."""

    def texts(self) -> tuple[str, str]:
        """Return key and value as text. Raises Unfit."""
        try:
            return self.key.decode(), self.value.decode()
        except UnicodeDecodeError:
            raise Unfit(self.key, "the key or its value is not UTF-8 text") from None


class Contents:
    """The result of parsing an import file: its format, rows and warnings."""

    def __init__(self, found: Format, rows: list[Row]) -> None:
        self.format = found
        self.rows = rows
        self.notes: list[str] = []
        """Notices for the user about how the file was interpreted."""
        self.revision = 0
        """The etcd revision at which the file was exported; 0 if unknown."""
        self.truncation_warning = ""
        """Why the file may be truncated, with the remedy; empty if nothing suggests it."""


def check_prefix(prefix: bytes) -> None:
    """Raise InvalidRequest if the prefix lacks a trailing separator, so that `app` and `port` would give
    `appport`.
    """
    if prefix.decode(errors="replace")[-1:].isalnum():
        raise InvalidRequest(f"the prefix must end with a separator, as in {key_name(prefix + b'/')}")


def key_name(key: bytes) -> str:
    """Quote a key for a message."""
    return repr(key[:200].decode(errors="backslashreplace"))


def unix_lines(text: str) -> str:
    """Normalize line breaks, so that a multi-line value does not depend on the system that saved the file."""
    return text.replace("\r\n", "\n").replace("\r", "\n")

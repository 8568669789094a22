"""What all formats have in common: their names, the rows of a file, and the errors of reading and writing."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Any, NamedTuple

from raftkv_client.errors import InvalidRequest

__all__ = ["BadFile", "Contents", "Format", "Row", "Unfit", "check_prefix", "key_name", "unix_lines"]


class Format(str, Enum):
    """The choices of `--format`."""

    ndjson = "ndjson"
    env = "env"
    json = "json"
    yaml = "yaml"
    toml = "toml"
    csv = "csv"
    tsv = "tsv"
    consul = "consul"
    etcd = "etcd"

    @property
    def is_relative(self) -> bool:
        """Whether it holds one program's settings, whose keys do not include the prefix."""
        return self in (Format.env, Format.json, Format.yaml, Format.toml)

    @property
    def has_types(self) -> bool:
        """Whether it tells text from numbers, truth values and lists."""
        return self in (Format.json, Format.yaml, Format.toml)

    @property
    def is_line_based(self) -> bool:
        """Whether a file that broke off may still be valid."""
        return self in (Format.env, Format.yaml, Format.toml, Format.csv, Format.tsv)


class BadFile(Exception):
    """A file cannot be imported. The message follows the file's name. `line`: 0 if unknown."""

    def __init__(self, cause: str, line: int = 0) -> None:
        super().__init__(f"line {line}: {cause}" if line else cause)


class Unfit(Exception):
    """A format cannot hold a key or its value."""

    def __init__(self, key: bytes, cause: str) -> None:
        super().__init__(cause)
        self.key = key


class Row(NamedTuple):
    """A key with its value."""

    key: bytes
    value: bytes
    line: int = 0
    """Where the file has it; 0 if unknown."""
    is_leased: bool = False
    options: Mapping[str, Any] = {}
    """More fields of its put: `content_type` and `ttl_s`."""

    def texts(self) -> tuple[str, str]:
        """Return key and value as text. Raises Unfit."""
        try:
            return self.key.decode(), self.value.decode()
        except UnicodeDecodeError:
            raise Unfit(self.key, "it or its value is not UTF-8 text") from None


class Contents:
    """What a file contains."""

    def __init__(self, found: Format, rows: list[Row]) -> None:
        self.format = found
        self.rows = rows
        self.notes: list[str] = []
        """What the user should know about how the file was read."""
        self.revision = 0
        """That of the etcd which wrote the file; 0 if unknown."""
        self.maybe_cut = ""
        """Why the file may have broken off, with the remedy; empty if nothing suggests it."""


def check_prefix(prefix: bytes) -> None:
    """Raise InvalidRequest for a prefix that would run into the names: `app` and `port` are `appport`."""
    if prefix.decode(errors="replace")[-1:].isalnum():
        raise InvalidRequest(f"the prefix must end with a separator, as in {key_name(prefix + b'/')}")


def key_name(key: bytes) -> str:
    """Quote a key for a message."""
    return repr(key[:200].decode(errors="backslashreplace"))


def unix_lines(text: str) -> str:
    """Unify line breaks, so that a value of several lines does not depend on the system that saved the file."""
    return text.replace("\r\n", "\n").replace("\r", "\n")

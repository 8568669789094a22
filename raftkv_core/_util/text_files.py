"""Reads text files that people write (configuration, tokens, secrets), as saved by any editor.

    read_text(Path("raftkv.toml"))
    read_tokens(Path("tokens"))      # one per line

Byte-order marks, Windows line ends and spaces around tokens are ignored. Encodings other than UTF-8 are refused,
because a wrong guess would result in a different secret.
"""

from __future__ import annotations

import codecs
from pathlib import Path
from typing import Final

from raftkv_core.errors import ConfigError

__all__ = ["read_text", "read_tokens"]

# UTF-32 comes first, because its byte-order mark begins with that of UTF-16.
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)


def read_text(path: Path) -> str:
    r"""Return the text, with `\n` as line end. Raises ConfigError if the file is unreadable or not UTF-8."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error

    for mark, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            raise ConfigError(f"{path} is {encoding}, not UTF-8 text; save it as UTF-8")

    if b"\0" in data:
        raise ConfigError(f"{path} is not UTF-8 text but binary, or UTF-16 without a BOM; save it as UTF-8")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise ConfigError(
            f"{path} is not UTF-8 text: byte {error.start} cannot be decoded; save it as UTF-8"
        ) from None

    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_tokens(path: Path, *, may_be_empty: bool = False) -> list[bytes]:
    """Return the tokens, one per line, ignoring blank lines and those that start with #.

    Raises ConfigError if the file is unreadable, or if it has no token and `may_be_empty` is false.
    """
    try:
        lines = [line.strip() for line in read_text(path).split("\n")]
    except ConfigError as error:
        raise ConfigError(f"{error}; expected one token per line") from error
    tokens = [line.encode() for line in lines if line and not line.startswith("#")]
    if not (tokens or may_be_empty):
        raise ConfigError(f"{path} contains no token; write one per line")
    return tokens

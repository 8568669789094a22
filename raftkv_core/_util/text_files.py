"""Reads text files that people write (configuration, tokens, secrets), as saved by any editor.

    read_text(Path("raftkv.toml"))
    read_tokens(Path("tokens"))      # one per line

Byte-order marks, Windows line ends and spaces around tokens are ignored. Encodings other than UTF-8 are refused,
because a wrong guess would result in a different secret.
"""

from __future__ import annotations

from pathlib import Path

from raftkv_core.errors import ConfigError

__all__ = ["decode_text", "read_text", "read_tokens"]


def read_text(path: Path) -> str:
    r"""Return the text, with `\n` as line end. Raises ConfigError if the file is unreadable or not UTF-8."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    return decode_text(data, path)


def decode_text(data: bytes, name: object) -> str:
    r"""Return the text of the file `name`, with `\n` as line end. Raises ConfigError if `data` is not UTF-8."""
    data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"line {line} of {name} is not UTF-8 text; save the file as UTF-8") from None

    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise ConfigError(f"line {line} of {name} has a NUL character; save the file as UTF-8 text")
    return text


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

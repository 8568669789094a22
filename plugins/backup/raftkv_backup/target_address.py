"""Parses the address of a backup target (a directory or bucket) and its credentials file."""

from __future__ import annotations

import os
import re
from functools import cache
from io import StringIO
from pathlib import Path
from typing import Final

from raftkv_core.errors import ConfigError

__all__ = ["check_address", "credentials_template", "is_folder", "read_credentials", "read_secret", "variable_prefix"]

_VARIABLES: Final = {
    "s3": (
        "AWS_ACCESS_KEY_ID=",
        "AWS_SECRET_ACCESS_KEY=",
        "AWS_REGION=us-east-1",
        "AWS_ENDPOINT_URL=https://s3.example.org",
        "AWS_ALLOW_HTTP=true",
        "AWS_CA_BUNDLE=/etc/ssl/company.pem",
    ),
    "gs": ("GOOGLE_SERVICE_ACCOUNT_PATH=/etc/raftkv/google.json",),
    "az": ("AZURE_STORAGE_ACCOUNT_NAME=", "AZURE_STORAGE_ACCOUNT_KEY="),
}
"""The most common credential variables for each URL scheme."""
_BUCKET: Final = re.compile(rf"({'|'.join(_VARIABLES)})://[A-Za-z0-9][\w.-]*(/(?!\.\.?(/|$))[\w.=-]+)*", re.ASCII)


def check_address(address: str) -> str:
    """Validate and normalize a target: a bucket URL without trailing slash, or an absolute directory path.

    Raises ConfigError without quoting the address, which may contain a password.
    """
    if address and address.isprintable() and not re.match(r"[\w+.-]+:", address):
        return os.path.abspath(Path(address).expanduser())  # noqa: PTH100 - symlinks may differ between hosts

    address = address.rstrip("/")
    if _BUCKET.fullmatch(address):
        return address
    raise ConfigError(
        "the target must be a folder, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, with only letters, "
        "digits and ._=- in BUCKET and PATH; credentials and the endpoint belong in the credentials file"
    )


def is_folder(address: str) -> bool:
    """Return whether a normalized target address is a directory rather than a bucket."""
    return address.startswith("/")


def credentials_template(address: str) -> str:
    """Return a commented template for a bucket's credentials file; "" for a directory."""
    if is_folder(address):
        return ""
    lines = (
        f"Credentials for {address}. Remove the # before each variable that you need, and set it.",
        "Without any, the machine's own identity in its cloud is used.",
        *_VARIABLES[address[:2]],
    )
    return "".join(f"# {line}\n" for line in lines)


def variable_prefix(address: str) -> str:
    """Return the prefix of the cloud provider's environment variables, such as `AWS_`."""
    return _VARIABLES[address[:2]][0].partition("_")[0] + "_"


def read_secret(file: Path) -> bytes:
    """Return the content of a file with keys or credentials. Raises OSError."""
    return file.read_bytes() if file.is_file() else _read_pipe(file, file.stat().st_ino)


@cache
def _read_pipe(file: Path, _inode: int) -> bytes:
    """Read a secret from a pipe and cache it: it may be needed twice, but a pipe can be read only once."""
    return file.read_bytes()


def read_credentials(address: str, file: Path | None) -> dict[str, str]:
    """Return the non-empty variables of a dotenv credentials file for the bucket at `address`. Raises ConfigError.

    A directory needs no credentials, so its file is not read.
    """
    from dotenv.parser import parse_stream  # noqa: PLC0415 - every command imports this module

    if file is None or is_folder(address):
        return {}
    try:
        text = read_secret(file).decode("utf-8-sig")
    except OSError as error:
        raise ConfigError(f"cannot read the credentials file {file}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        line_number = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"line {line_number} of {file} is not UTF-8 text; save the file as UTF-8") from None

    prefix = variable_prefix(address)
    variables = {}
    for name, value, (source, start_line), has_syntax_error in parse_stream(StringIO(text, newline=None)):
        # Comments and blank lines have no name.
        is_invalid_pair = name and (value is None or not re.fullmatch(f"{prefix}[A-Z0-9_]+", name))
        if has_syntax_error or is_invalid_pair or _swallows_next_assignment(value or "", prefix):
            line_number = start_line + _count_leading_blank_lines(source)
            raise ConfigError(
                f"line {line_number} of {file} must be a comment or {prefix}NAME=VALUE with any quotes closed, such "
                f"as {prefix}PROXY_URL or {prefix}CA_BUNDLE"
            )
        if name:
            variables[name] = value

    return {name: value for name, value in variables.items() if value}


def _swallows_next_assignment(value: str, prefix: str) -> bool:
    """Return whether a value contains the next line's assignment, as happens if two quotes are missing."""
    return bool(re.search(rf"\n\s*(export +)?{prefix}\w+ *=", value))


def _count_leading_blank_lines(source: str) -> int:
    leading_whitespace = source.removesuffix(source.lstrip())
    return leading_whitespace.count("\n")

"""Backup encryption with `age` keys. Each part of a backup is a zstd frame inside an age file."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import pyrage
import zstandard

from raftkv_backup.errors import Damaged
from raftkv_backup.target_address import read_secret
from raftkv_core.errors import ConfigError

__all__ = ["PART_BYTES", "decrypt", "encrypt", "make_key", "parse_recipients", "read_identities"]

PART_BYTES: Final = 8 << 20
"""The maximum uncompressed size of one backup part."""


def make_key() -> tuple[str, str]:
    """Generate an age key pair. Return the contents of the private key file, and the public key."""
    identity = pyrage.x25519.Identity.generate()
    return f"# public key: {identity.to_public()}\n{identity}\n", str(identity.to_public())


def parse_recipients(public_keys: Sequence[str]) -> list[Any]:
    """Parse age public keys. The ConfigError omits the input, which might be a private key."""
    try:
        return [pyrage.x25519.Recipient.from_str(each) for each in public_keys]
    except pyrage.RecipientError:
        raise ConfigError("each of service.backup.recipients must be an age public key, as in age1…") from None


def read_identities(key_file: Path) -> list[Any]:
    """Return the private keys in a file, at least one. Raises ConfigError."""
    try:
        text = read_secret(key_file).decode("utf-8-sig", "replace")
        # A copy from a password manager may lack its last newline, so the comment of an appended key follows at once.
        lines = [line.partition("#")[0].strip() for line in text.splitlines()]
        found = [pyrage.x25519.Identity.from_str(line) for line in lines if line]
    except OSError as error:
        raise ConfigError(f"cannot read the key file {key_file}: {error.strerror}") from None
    except pyrage.IdentityError:
        found = []

    if not found:
        raise ConfigError(
            f"{key_file} is not an age private key file; each line must be a comment, or one key that begins with "
            "AGE-SECRET-KEY-1"
        )

    return found


def encrypt(data: bytes | bytearray, recipients: Sequence[Any]) -> bytes:
    return bytes(pyrage.encrypt(zstandard.compress(data, 1), recipients))


def decrypt(name: str, part: bytes, identities: Sequence[Any]) -> bytes:
    """Decrypt and decompress a backup part. Raises Damaged, or ConfigError if no key matches."""
    try:
        frame = pyrage.decrypt(part, identities)
        if not 0 <= zstandard.frame_content_size(frame) <= PART_BYTES:
            raise Damaged(f"{name} exceeds the maximum size of a backup part")
        return zstandard.decompress(frame)
    except (pyrage.DecryptError, zstandard.ZstdError, OSError) as error:
        if "No matching keys" in str(error):
            raise ConfigError(f"{name} was encrypted for another key; append that key to the key file") from None
        raise Damaged(f"{name} cannot be decrypted: {error}") from None

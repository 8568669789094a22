"""Object names in a backup target, and the unencrypted manifest of each full or incremental backup.

    EPOCH/full/INDEX-SINCE-TIME-UPLOAD-PARTS-CHECKSUM.json      a manifest; the same under EPOCH/changes/
    EPOCH/parts/UPLOAD-00000.zst.age                            the first of its parts

`EPOCH` is the id of the cluster's Raft log; a restore or a recovery starts a new epoch. A manifest's name has all
that is needed to plan a restore, so a listing replaces thousands of reads. `UPLOAD` has the time at which the upload
began and a random number, so no two writers choose one name. An `r` after `SINCE` marks an increment that can
continue a full backup.

If a store is rolled back, as by a VM snapshot, its epoch gets another *chain*: a directory whose id is the epoch's,
with the number of the chain added to the first eight digits. Every release reads it as an epoch of its own.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from typing import Final, Literal, NamedTuple

import msgspec

from raftkv_backup.errors import BackupError, Damaged
from raftkv_server.backups import BackupPosition

__all__ = [
    "Cut",
    "Manifest",
    "Part",
    "chain_id",
    "fingerprint",
    "new_upload",
    "newest_chain",
    "part_name",
    "upload_prefix",
]

FORMAT: Final = 1
_NAME: Final = re.compile(r"(\w+)/(full|changes)/(\d{20})-(\d+)(r?)-(\d{1,14})-(\w+)-(\d{1,7})-(\w+)\.json", re.ASCII)


def chain_id(epoch: str, number: int) -> str:
    return f"{(int(epoch[:8], 16) + number) % 16**8:08x}{epoch[8:]}"


def newest_chain(epoch: str, folders: Iterable[str]) -> str:
    """Return the name of the directory that new backups of the Raft log with the id `epoch` go to.

    Each rollback of the store starts another directory (a *chain*). `folders` lists the existing directories.
    """
    own = (int(each[:8], 16) for each in folders if re.fullmatch(f"[0-9a-f]{{8}}{epoch[8:]}", each))
    return chain_id(epoch, max(((each - int(epoch[:8], 16)) % 16**8 for each in own), default=0))


def fingerprint(public_key: str) -> int:
    """Return a numeric fingerprint of an age public key, small enough to be a metric value."""
    return int(_checksum(public_key.lower().encode()), 16)


def upload_prefix(time_s: float) -> str:
    """Return the timestamp that starts an upload id. Ids of earlier uploads sort before it."""
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time_s))


def new_upload() -> str:
    return f"{upload_prefix(time.time())}{os.urandom(8).hex()}"


def part_name(epoch: str, upload: str, number: int) -> str:
    return f"{epoch}/parts/{upload}-{number:05}.zst.age"


class Cut(NamedTuple):
    """One full or incremental backup, parsed from its manifest's name. Instances sort oldest first."""

    log_index: int
    time_ms: int
    is_full: bool
    since: int
    """The log index after which an increment begins; 0 for a full backup."""
    epoch: str
    upload: str
    parts: int
    checksum: str
    """The checksum of the manifest."""
    has_reset: bool
    """Whether this increment can be applied on top of a full backup; see `Follower.has_reset`."""

    @classmethod
    def parse(cls, name: str) -> Cut | None:
        """Parse a manifest's object name; None for any other name."""
        found = _NAME.fullmatch(name)
        if not found:
            return None
        epoch, kind, index, since, reset, time_ms, upload, parts, checksum = found.groups()
        start = (int(index), int(time_ms), kind == "full", int(since))
        return cls(*start, epoch, upload, int(parts), checksum, bool(reset))

    @property
    def name(self) -> str:
        since = f"{self.since}r" if self.has_reset else str(self.since)
        facts = f"{self.log_index:020}-{since}-{self.time_ms}-{self.upload}-{self.parts}-{self.checksum}"
        return f"{self.epoch}/{'full' if self.is_full else 'changes'}/{facts}.json"

    @property
    def part_names(self) -> list[str]:
        return [part_name(self.epoch, self.upload, number) for number in range(self.parts)]


class Part(msgspec.Struct, frozen=True):
    """The size and checksum of one encrypted data object of a backup."""

    length_bytes: int
    sha256: str

    @classmethod
    def of(cls, data: bytes) -> Part:
        return cls(len(data), sha256(data).hexdigest())


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The unencrypted metadata of a full or incremental backup. It contains no keys or values."""

    format: int = FORMAT
    kind: Literal["full", "changes"]
    cluster: str
    """The cluster's name."""
    position: BackupPosition
    after: BackupPosition | None = None
    """The position after which an increment starts; None for a full backup."""
    has_reset: bool = False
    gap: str = ""
    """Why the increments before this full backup have a gap; "" if they have none."""
    recipients: frozenset[int] = frozenset()
    """Fingerprints of the public keys that the backup is encrypted for; empty in an old manifest."""
    upload: str
    parts: list[Part]

    def encode(self, chain: str) -> tuple[Cut, bytes]:
        data = msgspec.json.encode(self)
        position = self.position
        start = (position.index, int(position.complete_s * 1_000), self.kind == "full")
        since = self.after.index if self.after else 0
        return Cut(*start, since, chain, self.upload, len(self.parts), _checksum(data), self.has_reset), data

    @classmethod
    def decode(cls, cut: Cut, data: bytes | None) -> Manifest:
        """Verify and parse the manifest `data` of the backup `cut`. `data` is None if the object does not exist.

        Raises Damaged, or BackupError if a newer release wrote it.
        """
        if data is None:
            raise Damaged(f"{cut.name} is missing")
        if _checksum(data) != cut.checksum:
            raise Damaged(f"{cut.name} is damaged")

        # The checksum matches, so a manifest that cannot be parsed is in another format, and not corrupt.
        with suppress(msgspec.DecodeError):
            manifest = msgspec.json.decode(data, type=cls)
            if manifest.format == FORMAT:
                return manifest
        raise BackupError(f"backup {cut.name} has an unknown file format; read it with the release that wrote it")


def _checksum(data: bytes) -> str:
    return sha256(data).hexdigest()[:12]

"""The directory or bucket that holds backups, through obstore.

Every method blocks, and may be called from any thread.

obstore's errors quote URLs and whole responses, and these can hold credentials. So they never leave this module:
`_reason` picks known phrases from them.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from obstore.exceptions import AlreadyExistsError, BaseError, GenericError, PermissionDeniedError
from obstore.store import LocalStore, ObjectStore

from raftkv_backup.errors import Archived, TargetError
from raftkv_backup.s3_options import open_bucket
from raftkv_backup.target_address import check_address, is_folder, read_credentials, variable_prefix
from raftkv_client.health import size

__all__ = ["Target"]

_WANTS_CHECKSUM: Final = re.compile(r"content-?md5|x-amz-checksum", re.IGNORECASE)
"""Matches errors that demand an upload checksum. S3 Object Lock needs one, but some S3 clones reject it."""
_IS_ARCHIVED: Final = re.compile(r"<Code>(InvalidObjectState|BlobArchived|BlobBeingRehydrated)<")
_RESTART: Final = ", then restart the node if systemd runs it"
"""A hint for error messages: systemd's sandbox exposes only directories that existed when the unit started."""
_EXPLANATIONS_BY_PHRASE: Final = {
    "Read-only file system": f"it is read-only; make it writable{_RESTART}",
    "BadScheme": "its endpoint has no TLS; use https, or set AWS_ALLOW_HTTP=true",
    "Received redirect": "the bucket is in another region; set AWS_REGION",
    "latest/api/token": "no credentials are set, and the machine has none from its cloud",
    "dns error": "its host name is unknown",
    "InvalidCertificate": "its certificate is not trusted; set AWS_CA_BUNDLE in the credentials file",
    "TimedOut": "it does not answer in time",
    "Configuration key": "a variable in the credentials file is unknown",
    "Account must be specified": "AZURE_STORAGE_ACCOUNT_NAME is not set",
}


class Target:
    """A blocking object store client for the backup directory or bucket. Methods raise TargetError."""

    def __init__(self, address: str, credentials_file: Path | None = None, *, silence_s: float = 0) -> None:
        """Open the target without making a request. Raises ConfigError or TargetError.

        `silence_s` is the read timeout for a bucket, unless the credentials file sets one.
        """
        self.address = address = check_address(address)
        self.reserve_bytes = 0
        """Space that `put` leaves free in a directory target, which may share its disk with a node."""
        self.archived: set[str] = set()
        """The objects that reads have found to be archived."""
        self._folder = Path(address) if is_folder(address) else None
        self._variables = read_credentials(address, credentials_file)
        if silence_s and not self._folder:
            self._variables.setdefault(f"{variable_prefix(address)}READ_TIMEOUT", f"{silence_s * 1000:.0f}ms")

        with self._translate_errors("use"):
            self._store: ObjectStore = LocalStore(address) if self._folder else open_bucket(address, self._variables)

    def put(self, name: str, data: bytes) -> None:
        """Store an object durably in the backup directory or bucket, and check it by reading it back."""
        with self._translate_errors("write to"):
            if self._folder:
                self._require_free_space(self._folder, len(data))

            try:
                self._store.put(name, data, use_multipart=False)
            except (AlreadyExistsError, PermissionDeniedError):
                # A write-once bucket refuses the retry of an upload that did arrive.
                with suppress(TargetError):
                    if self.get(name) == data:
                        return
                raise
            except GenericError as error:
                if not _WANTS_CHECKSUM.search(str(error)):
                    raise
                # S3 Object Lock requires a checksum. It is off by default, as some S3-compatible stores reject it.
                self._store = open_bucket(self.address, self._variables | {"AWS_CHECKSUM_ALGORITHM": "sha256"})
                self._store.put(name, data, use_multipart=False)

            if self._folder:
                _sync_with_parents(self._folder, name)

        if self.get(name) != data:
            raise TargetError(f"{self.address} returns other data for {name} than was uploaded")

    def _require_free_space(self, folder: Path, size_bytes: int) -> None:
        """Raise TargetError if writing `size_bytes` would leave less than `reserve_bytes` free."""
        free_bytes = shutil.disk_usage(folder).free
        if free_bytes < size_bytes + self.reserve_bytes:
            raise TargetError(
                f"{self.address} has only {size(free_bytes)} left, too little for backups, which must leave "
                f"{size(self.reserve_bytes)} free; free some space"
            )

    def get(self, name: str) -> bytes | None:
        """Return an object; None if it does not exist. Raises Archived."""
        with self._reading(name), suppress(FileNotFoundError):
            return bytes(self._store.get(name).bytes())
        return None

    def is_archived(self, name: str) -> bool:
        """Return whether an object is archived, by reading one byte. Other faults are left to `get`."""
        try:
            with self._reading(name), suppress(FileNotFoundError):
                self._store.get_range(name, start=0, end=1)
        except TargetError as error:
            return isinstance(error, Archived)
        return False

    @contextmanager
    def _reading(self, name: str) -> Iterator[None]:
        """Translate the errors of reading an object. If it is archived, record that and raise Archived."""
        with self._translate_errors("read from"):
            try:
                yield
            except BaseError as error:
                if not _IS_ARCHIVED.search(str(error)):
                    raise
                self.archived.add(name)
                raise Archived(
                    f"{name} in {self.address} is archived; retrieve that backup from the archive storage class, "
                    "and exclude the backups from the bucket's lifecycle rule"
                ) from None

    def sizes(self, folder: str, after: str = "") -> dict[str, int]:
        """Return the size of each object under `folder`, by name; with `after`, only names that sort after it."""
        with self._translate_errors("list"):
            pages = self._store.list(folder, offset=after or None, chunk_size=1_000)
            return {each["path"]: each["size"] for page in pages for each in page}

    def folders(self) -> list[str]:
        """Return the names of the top-level directories."""
        with self._translate_errors("list"):
            return list(self._store.list_with_delimiter()["common_prefixes"])

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects in this order, if they exist."""
        with self._translate_errors("delete from"):
            # Not every S3-compatible store has bulk deletes.
            for name in names:
                with suppress(FileNotFoundError):
                    self._store.delete(name)

    @contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        """Check that a folder target exists, and turn any failure of the block into a TargetError."""
        try:
            # obstore would create a missing directory, possibly on the wrong disk.
            if self._folder and not self._folder.is_dir():
                raise TargetError(f"the folder {self.address} does not exist; create or mount it{_RESTART}")
            yield
        except (TargetError, KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # noqa: BLE001 - a panic in Rust is no Exception
            raise TargetError(f"cannot {action} {self.address}: {_reason(error)}") from None


def _sync_with_parents(folder: Path, name: str) -> None:
    """Fsync an object's file and its directories up to `folder`, because obstore syncs nothing."""
    for path in (Path(name), *Path(name).parents):
        _sync(folder / path)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError:
        # Some network file systems cannot fsync a directory.
        if not path.is_dir():
            raise
    finally:
        os.close(descriptor)


def _reason(error: BaseException) -> str:
    """Describe an error of the object store without quoting it, as its text may contain credentials."""
    text = str(error)
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno)

    for phrase, explanation in _EXPLANATIONS_BY_PHRASE.items():
        if phrase in text:
            return explanation

    http_status = re.search(r"status(?: code)?: (\d{3})\b", text)
    if http_status:
        xml_error_code = re.search(r"<Code>((?:[A-Z][a-z]+){1,8})</Code>", text)
        return f"it answers {http_status[1]} {xml_error_code[1] if xml_error_code else ''}".strip()

    # The library is written in Rust, which formats an OS error as `Os { code: 13, ... }`.
    rust_errno = re.search(r"Os \{\s*code: (\d+)", text)
    if rust_errno:
        return os.strerror(int(rust_errno[1]))
    return f"{type(error).__name__}; check the endpoint and the credentials"

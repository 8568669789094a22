"""The folder or bucket that holds backups, through obstore. Every method blocks, and may be called from any thread.

obstore's errors quote URLs and whole answers, and these can hold credentials. So they never leave this module:
`_reason` picks known phrases from them.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from obstore.store import LocalStore, ObjectStore, from_url

from raftkv_backup.address import check_address, is_folder, read_credentials
from raftkv_backup.errors import TargetError
from raftkv_client.health import size

__all__ = ["Target"]

_CLIENT: Final[Any] = {"connect_timeout": timedelta(seconds=5), "timeout": timedelta(seconds=120)}
"""A part of 8 MiB may take that long."""
_RETRIES: Final[Any] = {"max_retries": 3, "retry_timeout": timedelta(seconds=30)}
_PHRASES: Final = {
    "BadScheme": "its endpoint has no TLS; use https, or set AWS_ALLOW_HTTP=true",
    "Received redirect": "the bucket is in another region; set AWS_REGION",
    "latest/api/token": "no credentials are set, and the machine has none from its cloud",
    "dns error": "its host name is unknown",
    "InvalidCertificate": "its certificate is not trusted",
    "TimedOut": "it does not answer in time",
    "Configuration key": "a variable in the credentials file is unknown",
    "Account must be specified": "AZURE_STORAGE_ACCOUNT_NAME is not set",
}


class Target:
    """Objects by name, such as `a/b/c`. Methods raise TargetError."""

    def __init__(self, address: str, credentials_file: Path | None = None) -> None:
        """Makes no request. Raises ConfigError or TargetError."""
        self.address = address = check_address(address)
        self.reserve_bytes = 0
        """Space that `put` leaves free in a folder, which may share its disk with a node."""
        self._folder = Path(address) if is_folder(address) else None
        config: Any = {name.lower(): value for name, value in read_credentials(address, credentials_file).items()}
        allow_http = config.pop("aws_allow_http", os.environ.get("AWS_ALLOW_HTTP", "")).lower() in ("true", "1")
        client = _CLIENT | {"allow_http": allow_http}  # obstore takes that variable only here
        with self._asking("use"):
            self._store: ObjectStore = (
                LocalStore(address)
                if self._folder
                else from_url(address, config=config, client_options=client, retry_config=_RETRIES)
            )

    def put(self, name: str, data: bytes) -> None:
        """Store an object durably, and check it by reading it back."""
        with self._asking("write to"):
            if self._folder and (free := shutil.disk_usage(self._folder).free) < len(data) + self.reserve_bytes:
                raise TargetError(f"{self.address} has only {size(free)} left, and backups leave some space free")
            self._store.put(name, data, use_multipart=False)
            if self._folder:  # obstore syncs nothing
                for each in (Path(name), *Path(name).parents):
                    _sync(self._folder / each)
        if self.get(name) != data:
            raise TargetError(f"{self.address} does not return {name} as it was uploaded")

    def get(self, name: str) -> bytes | None:
        """Return an object; None if it does not exist."""
        with self._asking("read from"), suppress(FileNotFoundError):
            return bytes(self._store.get(name).bytes())
        return None

    def sizes(self, folder: str, after: str = "") -> dict[str, int]:
        """Return the bytes of each object below a folder, by name; with `after`, only of names that sort after it."""
        with self._asking("list"):
            pages = self._store.list(folder, offset=after or None, chunk_size=1_000)
            return {each["path"]: each["size"] for page in pages for each in page}

    def folders(self) -> list[str]:
        """Return the names of the top folders."""
        with self._asking("list"):
            return list(self._store.list_with_delimiter()["common_prefixes"])

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects in this order, if they exist."""
        with self._asking("delete from"):
            for name in names:  # not every look-alike of S3 deletes in bulk
                with suppress(FileNotFoundError):
                    self._store.delete(name)

    @contextmanager
    def _asking(self, action: str) -> Iterator[None]:
        try:
            if self._folder and not self._folder.is_dir():  # obstore would create it, on the wrong disk
                raise TargetError(f"the folder {self.address} does not exist; create or mount it")
            yield
        except (TargetError, KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # noqa: BLE001 - a panic in Rust is no Exception
            raise TargetError(f"cannot {action} {self.address}: {_reason(error)}") from None


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError:
        if not path.is_dir():  # not every share syncs folders
            raise
    finally:
        os.close(descriptor)


def _reason(error: BaseException) -> str:
    text = str(error)
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno)
    if known := [reason for phrase, reason in _PHRASES.items() if phrase in text]:
        return known[0]
    if status := re.search(r"status(?: code)?: (\d{3})\b", text):
        code = re.search(r"<Code>((?:[A-Z][a-z]+){1,8})</Code>", text)
        return f"it answers {status[1]} {code[1] if code else ''}".strip()
    if number := re.search(r"Os \{\s*code: (\d+)", text):
        return os.strerror(int(number[1]))
    return f"{type(error).__name__}; check the endpoint and the credentials"

"""Admits clients by the listener's token file. Names have no access through this transport."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from raftkv_core.errors import InvalidRequest
from raftkv_core.interfaces.transport import Store
from raftkv_core.serving.tokens import TokenFile


class Unauthorized(InvalidRequest):
    code = "unauthorized"


class Forbidden(InvalidRequest):
    code = "forbidden"


class _Admin:
    name = ""

    def __init__(self, store: Store) -> None:
        vars(self).update({name: getattr(store, name) for name in vars(Store) if not name.startswith("_")})

    def require(self, _right: str) -> None:
        """An admin has every right."""

    def require_range(self, _right: str, _start: bytes, _end: bytes | None) -> None:
        """An admin has every right."""


if TYPE_CHECKING:

    class LimitedStore(_Admin, Store):
        pass

else:
    LimitedStore = _Admin


def subject_of(_certificate: Any) -> str:
    return ""


class Door:
    def __init__(self, store: Store, token_file: str, *, names: bool) -> None:
        self._admin = cast("LimitedStore", _Admin(store))
        self._file = TokenFile(Path(token_file)) if token_file else None
        self.is_open = not token_file and not names

    def enter(self, token: bytes, _subject: str = "", _address: str = "") -> LimitedStore:
        if self.is_open or (self._file is not None and self._file.allows(token)):
            return self._admin
        raise Unauthorized("unknown token" if token else "this listener requires a token")


class Access:
    def __init__(self, store: Store) -> None:
        self._store = store

    def door(self, *, token_file: str, names: bool) -> Door:
        return Door(self._store, token_file, names=names)

    async def start(self) -> None:
        """There is nothing to follow."""

    async def close(self) -> None:
        """There is nothing to close."""

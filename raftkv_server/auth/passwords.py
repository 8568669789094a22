"""Exchanges the password of a user that came from another store for a token. DESIGN.md has the reasons."""

from __future__ import annotations

import asyncio
import hmac
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final

from raftkv_core import commands
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Status, raise_for_status
from raftkv_server.auth.callers import Caller
from raftkv_server.auth.tokens import digest_of, make_token
from raftkv_server.auth.user_cache import UserCache
from raftkv_server.fsm.users import LOGIN

__all__ = ["Passwords"]

GUESS_INTERVAL_S: Final = 0.5
"""After a new wrong password, the next attempt for that name from that address waits this long."""
WRONG_PASSWORDS_MAX: Final = 4_096
"""How many wrong passwords a process remembers. Their repeats are no guesses, and fail at once."""
LOGINS_MAX: Final = 128
"""Tokens from logins that a name keeps. A further one replaces the oldest."""
LOGIN_S: Final = 10 * 365 * 86_400
_HASHED_BYTES: Final = 72
"""bcrypt ignores the rest of a password."""
_LINES_MAX: Final = 4_096


@dataclass
class _Line:
    """The logins of one name from one address."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    not_before: float = 0.0


class Passwords:
    """One in each process."""

    def __init__(self, store: Store, users: UserCache) -> None:
        self._store, self._users = store, users
        self._key = secrets.token_bytes(32)
        self._thread = ThreadPoolExecutor(1, "passwords")
        self._lines: dict[tuple[str, str], _Line] = {}
        self._right: dict[str, bytes] = {}
        """A keyed hash of each name's last right password, with its stored hash."""
        self._wrong: dict[bytes, None] = {}
        """Such hashes of wrong passwords, oldest first."""
        self._tokens: dict[str, bytes] = {}
        self._issuing = asyncio.Lock()

    async def log_in(self, name: str, password: bytes, address: str) -> bytes | None:
        """Return a token of the name; None if that has no password, or another one. Raises RequestError."""
        while (caller := self._users.with_password(name)) is not None:
            if not await self._is_right(caller, password, address):
                return None
            async with self._issuing:
                if token := await self._find_token(name, caller.password_hash):
                    return token
            await self._users.catch_up()
        return None

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _is_right(self, caller: Caller, password: bytes, address: str) -> bool:
        loop, stored = asyncio.get_running_loop(), caller.password_hash.encode()
        mark = hmac.digest(self._key, stored + password, "sha256")

        def is_known() -> bool:
            return hmac.compare_digest(self._right.get(caller.name, b""), mark)

        def check() -> bool:
            from bcrypt import checkpw  # noqa: PLC0415 - most stores have no passwords

            return is_known() or checkpw(password[:_HASHED_BYTES], stored)

        if mark in self._wrong:
            return False
        line = self._find_line(caller.name, address)
        async with line.turn:
            if mark in self._wrong:  # an attempt further up the line had the same password
                return False
            await asyncio.sleep(line.not_before - loop.time())
            line.not_before = loop.time() + GUESS_INTERVAL_S  # first, as a client may leave before the answer
            if not (is_known() or await loop.run_in_executor(self._thread, check)):
                self._remember_wrong(mark)
                return False
            self._right[caller.name], line.not_before = mark, 0.0
        return True

    def _find_line(self, name: str, address: str) -> _Line:
        if len(self._lines) >= _LINES_MAX:
            now = asyncio.get_running_loop().time()
            self._lines = {
                key: each for key, each in self._lines.items() if each.turn.locked() or each.not_before > now
            }
        return self._lines.setdefault((name, address), _Line())

    def _remember_wrong(self, mark: bytes) -> None:
        self._wrong[mark] = None
        if len(self._wrong) > WRONG_PASSWORDS_MAX:
            del self._wrong[next(iter(self._wrong))]

    async def _find_token(self, name: str, password_hash: str) -> bytes | None:
        """Return this process's token of the name, or store a new one. None if the user has changed meanwhile."""
        caller = self._users.with_password(name)
        if caller is None or caller.password_hash != password_hash:
            return None
        logins = [each for each in caller.tokens if each.is_login]
        if digest_of(token := self._tokens.get(name, b"")) in (each.digest for each in logins):
            return token
        now_s = int(time.time())
        token = make_token(now_s + LOGIN_S) + b"_"  # like one from an exchange, for which other processes look
        command = commands.name_add_exchanged(
            name, digest=digest_of(token), now_s=now_s, expires_s=now_s + LOGIN_S, issuer="", person=LOGIN
        )
        if is_full := len(logins) >= LOGINS_MAX:
            command = commands.name_remove(name, token_id=logins[0].id)
        # It is sent as the name itself, so apply refuses it after a change of the password.
        outcome = await self._store.propose(caller.head + command)
        if outcome.status == Status.RIGHTS_CHANGED:
            return None
        raise_for_status(outcome)
        if is_full:
            return None
        self._tokens[name] = token
        await self._users.catch_up()
        return token

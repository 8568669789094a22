"""Hashes new passwords, and exchanges a user's password for a token. DESIGN.md has the reasons."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final

from raftkv_core.errors import InvalidRequest
from raftkv_core.interfaces.transport import Store
from raftkv_server.auth.caller_permissions import Caller
from raftkv_server.auth.session_tokens import find_login, store_login
from raftkv_server.auth.token_format import TOKEN_PREFIX
from raftkv_server.auth.user_cache import UserCache

__all__ = ["Passwords"]

GUESS_INTERVAL_S: Final = 0.5
"""After a new wrong password, the next attempt for that user from that address waits this long."""
WRONG_PASSWORDS_MAX: Final = 4_096
"""How many wrong passwords a process caches. A repeat does not count as a guess, and fails at once."""
_HASHED_BYTES: Final = 72
"""bcrypt ignores the rest of a password."""
_THROTTLES_MAX: Final = 4_096
BCRYPT_COST: Final = 10
"""The bcrypt cost factor, the same as etcd's default."""


@dataclass
class _LoginThrottle:
    """Serializes and throttles the login attempts for one user from one address."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    not_before: float = 0.0


class Passwords:
    """Verifies and hashes passwords, and throttles guessing. Each process has one instance."""

    def __init__(self, store: Store, users: UserCache) -> None:
        self._store = store
        self._users = users
        self._fingerprint_key = secrets.token_bytes(32)
        self._thread = ThreadPoolExecutor(1, "passwords")
        self._hashing_thread = ThreadPoolExecutor(1, "new passwords")
        """Hashes new passwords. It is separate from the login thread, so that neither waits for the other."""
        self._throttles: dict[tuple[str, str], _LoginThrottle] = {}
        self._verified: dict[str, tuple[bytes, bytes]] = {}
        """Per user: an HMAC of the last correct password and its stored hash, and the secret derived from it."""
        self._wrong_fingerprints: dict[bytes, None] = {}
        """The HMACs of wrong passwords, oldest first. Only `_thread` changes this and the previous attribute."""
        self._token_creation_lock = asyncio.Lock()

    async def log_in(self, name: str, password: bytes, address: str) -> bytes | None:
        """Return a session token; None if the user has no password or `password` is wrong. Raises RequestError."""
        # The loop repeats only if the password is changed during the login.
        while (caller := self._users.with_password(name)) is not None:
            secret = await self._verify_throttled(caller, password, address)
            if secret is None:
                return None
            token = await self._get_or_create_token(name, caller.password_hash, secret)
            if token:
                return token
        return None

    async def hash_password(self, name: str, password: bytes) -> str:
        """Return the hash to store for a user's password: the stored one if it matches. Raises RequestError."""
        if len(password) > _HASHED_BYTES:
            raise InvalidRequest(f"a password may have at most {_HASHED_BYTES} bytes", code="password_too_long")
        if password.startswith(TOKEN_PREFIX):
            message = f"only tokens begin with {TOKEN_PREFIX.decode()}; choose another password"
            raise InvalidRequest(message, code="bad_token")
        await self._users.catch_up()
        caller = self._users.with_password(name)
        stored = caller.password_hash if caller else ""
        return await asyncio.get_running_loop().run_in_executor(self._hashing_thread, _hash, password, stored)

    def close(self) -> None:
        self._hashing_thread.shutdown(wait=False, cancel_futures=True)
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _get_or_create_token(self, name: str, password_hash: str, secret: bytes) -> bytes | None:
        """Return the user's session token, derived from the password's `secret`; store one if there is none.

        Returns None if the user's password is no longer the one with `password_hash`.
        """
        caller = self._users.with_password(name)
        token = find_login(caller, secret) if caller else None
        if token:
            return token

        async with self._token_creation_lock:
            while True:
                # Reloading the users finds a token that another process, or the previous iteration, has stored.
                await self._users.catch_up()
                caller = self._users.with_password(name)
                if caller is None or caller.password_hash != password_hash:
                    return None
                token = find_login(caller, secret)
                if token:
                    return token
                await store_login(self._store, self._users, caller, secret)

    async def _verify_throttled(self, caller: Caller, password: bytes, address: str) -> bytes | None:
        """Verify a password, and return the secret derived from it; None if the password is wrong.

        After a wrong guess, the next attempt for this user from this address waits. Results are cached by a keyed
        hash (fingerprint), and repeating a known wrong password fails at once, because it is no new guess.
        """
        loop = asyncio.get_running_loop()
        fingerprint = hmac.digest(self._fingerprint_key, caller.password_hash.encode() + password, "sha256")
        if fingerprint in self._wrong_fingerprints:
            return None

        throttle = self._find_throttle(caller.name, address)
        async with throttle.lock:
            if fingerprint in self._wrong_fingerprints:
                # An attempt that was ahead in the queue had the same password.
                return None
            await asyncio.sleep(throttle.not_before - loop.time())
            # Assume a wrong guess until proven otherwise, so that disconnecting early does not avoid the delay.
            throttle.not_before = loop.time() + GUESS_INTERVAL_S
            secret = self._cached_secret(caller.name, fingerprint)
            if not secret:
                secret = await loop.run_in_executor(
                    self._thread, self._verify_and_cache, caller, password, fingerprint
                )
            if secret is not None:
                throttle.not_before = 0.0

        return secret

    def _cached_secret(self, name: str, fingerprint: bytes) -> bytes | None:
        """Return the secret of the user's last correct password, if that password has this fingerprint."""
        verified_fingerprint, secret = self._verified.get(name, (b"", b""))
        return secret if hmac.compare_digest(verified_fingerprint, fingerprint) else None

    def _verify_and_cache(self, caller: Caller, password: bytes, fingerprint: bytes) -> bytes | None:
        """Run bcrypt, and cache the result for a retry, because in a long queue most clients time out."""
        if fingerprint in self._wrong_fingerprints:
            return None
        stored_hash = caller.password_hash.encode()
        secret = self._cached_secret(caller.name, fingerprint) or _derive_secret(
            password[:_HASHED_BYTES], stored_hash
        )
        if secret is None:
            self._remember_wrong(fingerprint)
        else:
            self._verified[caller.name] = fingerprint, secret
        return secret

    def _find_throttle(self, name: str, address: str) -> _LoginThrottle:
        if len(self._throttles) >= _THROTTLES_MAX:
            now = asyncio.get_running_loop().time()
            self._throttles = {
                key: each for key, each in self._throttles.items() if each.lock.locked() or each.not_before > now
            }
        return self._throttles.setdefault((name, address), _LoginThrottle())

    def _remember_wrong(self, fingerprint: bytes) -> None:
        self._wrong_fingerprints[fingerprint] = None
        if len(self._wrong_fingerprints) > WRONG_PASSWORDS_MAX:
            del self._wrong_fingerprints[next(iter(self._wrong_fingerprints))]


def _hash(password: bytes, stored: str) -> str:
    from bcrypt import checkpw, gensalt, hashpw  # noqa: PLC0415 - most stores have no passwords

    if stored and checkpw(password, stored.encode()):
        return stored
    return hashpw(password, gensalt(BCRYPT_COST)).decode()


def _derive_secret(password: bytes, stored: bytes) -> bytes | None:
    """Verify the password against `stored`, and derive a secret by hashing it again with another salt.

    Returns None if the password is wrong.
    """
    from bcrypt import checkpw, hashpw  # noqa: PLC0415 - most stores have no passwords

    if not checkpw(password, stored):
        return None
    version_and_cost = stored.rpartition(b"$")[0]
    # The last of a bcrypt salt's 22 characters holds only two bits, so it cannot be an arbitrary digit.
    salt = sha256(stored).hexdigest()[:21] + "."
    return hashpw(password, b"%b$%b" % (version_and_cost, salt.encode()))

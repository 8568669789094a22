"""A per-worker cache of an issuer's public keys, refreshed by a background task."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Final

from raftkv_auth_jwt.key_sources import FETCH_TIMEOUT_S, no_keys, read_keys
from raftkv_auth_jwt.public_keys import Key
from raftkv_auth_jwt.settings import IssuerSettings
from raftkv_core import ConfigError
from raftkv_core.errors import Unavailable

__all__ = ["KeyCache"]

EARLY_FETCH_INTERVAL_S: Final = 10.0
"""The minimum time between fetches triggered by a token that no key verifies, which anybody can send."""
FILE_INTERVAL_S: Final = 2.0


class KeyCache:
    """Caches an issuer's public keys, also while their source is down. Use it only on the event loop's thread."""

    def __init__(self, settings: IssuerSettings) -> None:
        self._settings = settings
        self._keys: list[Key] | None = None
        if settings.keys_file:
            # `refresh` reports this error. A restarted worker must still serve the other users.
            with suppress(ConfigError):
                self._keys = read_keys(settings)
        self._wake: asyncio.Future[None] | None = None
        """Resolve this to make `refresh` fetch now. None while it is not sleeping."""
        self._may_lack_keys = False
        """Whether a fetch is pending, or the last one has failed."""
        self._is_fetching_early = False
        """Whether a token has triggered a fetch, and none has succeeded since."""
        self._early_fetch_at = -inf

    def find(self, kid: str | None) -> list[Key]:
        """Return the issuer's public keys that match a JWT's key id. A token or key without an id matches any.

        Raises Unavailable until the keys have been fetched once.
        """
        if self._keys is None:
            raise Unavailable("this node has not fetched the issuer's keys yet; retry", code="issuer_keys_missing")
        return [key for key in self._keys if kid is None or key.kid in (None, kid)]

    def check_for_rotation(self) -> None:
        """Fetch the keys early, because none of them verifies a token, so the issuer may have a new one.

        Raises Unavailable while a fetch is pending, or the last one has failed.
        """
        if self._settings.keys_file:
            # A local file is reread every few seconds anyway.
            return

        if self._wake and not self._wake.done() and monotonic() >= self._early_fetch_at + EARLY_FETCH_INTERVAL_S:
            self._may_lack_keys = self._is_fetching_early = True
            self._wake.set_result(None)
        if self._may_lack_keys:
            raise Unavailable(
                "no known key verifies the token, and this node is fetching the JWT issuer's keys; retry",
                code="issuer_keys_missing",
            )

    async def refresh(self) -> None:
        """Reload the issuer's public keys until cancelled. Raises ConfigError if their source fails."""
        settings = self._settings
        while True:
            self._may_lack_keys = True
            self._keys = await self._read()
            self._may_lack_keys = False
            if self._is_fetching_early:
                # If the interval began with the fetch, a slow issuer would be queried without a pause.
                self._early_fetch_at = monotonic()
                self._is_fetching_early = False
            if not self._keys:
                raise no_keys(settings)

            self._wake = asyncio.get_running_loop().create_future()
            await asyncio.wait([self._wake], timeout=FILE_INTERVAL_S if settings.keys_file else settings.refresh_s)
            self._wake = None

    async def _read(self) -> list[Key]:
        """Load the keys in a daemon thread, because an executor thread would delay the worker's exit."""
        result: Future[list[Key]] = Future()
        result.set_running_or_notify_cancel()

        def read() -> None:
            try:
                result.set_result(read_keys(self._settings))
            except Exception as error:  # noqa: BLE001 - the task raises it
                result.set_exception(error)

        threading.Thread(target=read, name="jwt keys", daemon=True).start()
        try:
            return await asyncio.wait_for(asyncio.wrap_future(result), 2 * FETCH_TIMEOUT_S)
        except asyncio.TimeoutError:
            raise ConfigError(f"the JWT issuer's keys did not arrive within {2 * FETCH_TIMEOUT_S:g} s") from None

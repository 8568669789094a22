"""The contract of sign-in (authentication) plugins as a test suite.

from raftkv_testing.sign_in import SignInContract

class TestMine(SignInContract):
    plugin = MINE                                  # the SignInPlugin that is registered
    settings = {"key_file": "tests/key"}           # the table [sign_in.mine]
    name = "deploy"                                # the user that `credential` proves

    def credential(self, expires_s):
        return make_my_token("deploy", expires_s)
"""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from inspect import isawaitable
from typing import Any, ClassVar, Final
from unittest.mock import patch

from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_core.hookspecs import SignInPlugin
from raftkv_core.interfaces.extensions import SignedIn, SignIn
from raftkv_testing.extension_kit import ExtensionKit

__all__ = ["SignInContract"]

_FOREIGN: Final = (b"x", b".", b"..", b":", b"::", b"a:b:c", b"e30.e30.", b"\xff\xfe\x00", b"{}", b"9" * 16_000)
_BLOCKING: Final = ((time, "sleep"), (socket, "getaddrinfo"), (socket.socket, "connect"))


class SignInContract(ExtensionKit):
    """The contract tests for a sign-in plugin. Set `plugin`, `settings` and `name`, and implement `credential`."""

    plugin: ClassVar[SignInPlugin]
    name: str

    def credential(self, expires_s: int) -> bytes:
        """Return a credential for the user `name` that expires at the Unix time `expires_s`."""
        raise NotImplementedError

    def test_a_credential_gives_its_name_until_it_ends(self) -> None:
        """A valid credential yields its user and expiry on every call, since workers revalidate it every few
        seconds.
        """

        async def scenario() -> None:
            end_s = int(time.time()) + 3_600
            credential = self.credential(end_s)
            async with self._running() as sign_in:
                for _again in range(3):
                    identity = await self._identify(sign_in, credential)
                    assert identity is not None, "the plugin refuses a valid credential"
                    assert identity.name == self.name, f"the plugin returns the wrong user {identity.name!r}"
                    assert time.time() < identity.expires_s <= end_s, f"wrong expiry time: {identity.expires_s}"

        self.run(scenario())

    def test_an_expired_credential_gives_nothing(self) -> None:
        """An expired credential is rejected, or yields an expiry in the past, which RaftKV rejects."""

        async def scenario() -> None:
            async with self._running() as sign_in:
                identity = await self._identify(sign_in, self.credential(int(time.time()) - 1))
                assert identity is None or identity.expires_s <= time.time(), "expired credential accepted"

        self.run(scenario())

    def test_foreign_and_damaged_credentials_are_refused(self) -> None:
        """Unrelated or tampered credentials yield None or InvalidRequest, and no other exception."""
        valid = self.credential(int(time.time()) + 3_600)
        places = range(0, len(valid) - 2, 1 + len(valid) // 50)  # the end of base64 may have unused bits
        changed = [valid[:at] + (b"2" if valid[at] == ord("1") else b"1") + valid[at + 1 :] for at in places]
        truncated = [valid[: at + 1] for at in places]

        async def scenario() -> None:
            async with self._running() as sign_in:
                for credential in (*_FOREIGN, *changed, *truncated):
                    assert await self._identify(sign_in, credential) is None, (
                        f"wrongly accepted: {credential[:200]!r}"
                    )

        self.run(scenario())

    def test_a_question_that_was_too_slow_harms_no_other(self) -> None:
        """Cancelling one `identify` call, as a worker does on a timeout, does not affect concurrent or later
        calls.
        """

        async def scenario() -> None:
            credential = self.credential(int(time.time()) + 3_600)
            async with self._running() as sign_in:
                await self._identify(sign_in, credential)
                answers = [sign_in.identify(credential) for _each in range(4)]
                tasks = [asyncio.ensure_future(each) for each in answers if isawaitable(each)]
                await asyncio.sleep(0)
                for task in tasks[:1]:
                    task.cancel()

                await self.until(lambda: all(task.done() for task in tasks), "the concurrent calls of identify")
                assert all(not task.cancelled() and task.result() for task in tasks[1:]), (
                    "cancelling one call of identify makes concurrent calls fail"
                )
                assert await self._identify(sign_in, credential), "the credential is refused after a cancelled call"

        self.run(scenario())

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[SignIn]:
        make, settings = self.load()
        sign_in: SignIn = make(settings)
        task = asyncio.ensure_future(sign_in.run())
        yield sign_in
        await self.cancel([task])

    async def _identify(self, sign_in: SignIn, credential: bytes) -> SignedIn | None:
        """Call `identify`, retrying on Unavailable.

        Return None for a rejection, which must not quote the credential because it goes to the audit log.
        """
        end = time.monotonic() + self.deadline_s
        while True:
            with _without_blocking(), suppress(Unavailable):
                try:
                    answer = sign_in.identify(credential)
                    return await asyncio.wait_for(answer, self.deadline_s) if isawaitable(answer) else answer
                except InvalidRequest as error:
                    is_quoted = len(credential) > 16 and credential in str(error).encode()
                    assert not is_quoted, "the error message quotes the credential"
                    return None
            assert time.monotonic() < end, f"waited {self.deadline_s:g} s for a result other than Unavailable"
            await asyncio.sleep(0.002)


@contextmanager
def _without_blocking() -> Iterator[None]:
    """Fail the test if this thread makes a blocking call, such as a sleep or a connect, inside the `with` block."""
    calls: list[str] = []
    thread = threading.get_ident()

    def watched(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if threading.get_ident() == thread and (name != "connect" or arguments[0].getblocking()):
                calls.append(name)
            return real(*arguments, **options)

        return call

    with ExitStack() as stack:
        for owner, name in _BLOCKING:
            stack.enter_context(patch.object(owner, name, watched(name, getattr(owner, name))))
        yield
    assert not calls, f"identify blocks the worker: it calls {calls[0]}; do that in a thread"

"""Transports that are wrong in the ways transports are wrong: the reference with one thing changed in each."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import sys
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

from msgspec import DecodeError, msgpack, structs

from raftkv_core import commands
from raftkv_core.commands import Outcome
from raftkv_core.errors import ConfigError, InvalidRequest, NoSpace, NotApplied, OutcomeUnknown, RequestError
from raftkv_core.limits import VALUE_BYTES_MAX
from raftkv_server.frontend import Client
from tests.testing.reference_transport import Answer, ReferenceTransport, frame
from tests.testing.wrapped_transports import perform


class DecodesKeys(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        if "key" in request:
            request["key"] = request["key"].decode(errors="replace").encode()[:480]
        return await super().perform(request)


class TrimsValues(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        if "value" in request:
            request["value"] = request["value"].rstrip(b"\x00\r\n")
        return await super().perform(request)


class CutsValues(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        if "value" in request:
            request["value"] = request["value"][:VALUE_BYTES_MAX]
        return await super().perform(request)


class MissingIsEmpty(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        answer = await super().perform(request)
        return {**answer, "value": answer["value"] or b""} if "value" in answer else answer


class InventsRevisions(ReferenceTransport):
    def outcome(self, op: str, outcome: Outcome) -> Answer:
        return {**super().outcome(op, outcome), "revision": 1}


class DropsTheLevel(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        request.get("options", {}).pop("level", None)
        return await super().perform(request)


class SaysTheLevelThatWasAsked(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        answer = await super().perform(request)
        asked = request.get("options", {}).get("level")
        return {**answer, "level": asked} if asked else answer


class DropsTheMinimum(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        options = request.get("options", {})
        if not options.get("min_revision"):
            options.pop("min_revision", None)
        return await super().perform(request)


class UnknownIsSuccess(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        try:
            return await super().perform(request)
        except OutcomeUnknown:
            return {"revision": 0}


class OneErrorForAll(ReferenceTransport):
    def failure(self, error: RequestError) -> bytes:
        return super().failure(NotApplied(str(error)) if isinstance(error, NoSpace) else error)


class DefectsAreNotApplied(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        try:
            return await super().perform(request)
        except RequestError:
            raise
        except Exception as error:
            raise NotApplied("a defect") from error


class TriesAgain(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        try:
            return await super().perform(request)
        except OutcomeUnknown:
            await super().perform(request)
            raise


class RefusalsAreSuccess(ReferenceTransport):
    def outcome(self, op: str, outcome: Outcome) -> Answer:
        return {"revision": outcome.revision}


class ComparesAreSuccess(ReferenceTransport):
    def outcome(self, op: str, outcome: Outcome) -> Answer:
        return super().outcome("put" if op == "create" else op, outcome)


class MixesAnswers(ReferenceTransport):
    """What comes first goes to whoever has waited longest."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.waiting: deque[asyncio.Future[Answer]] = deque()

    async def perform(self, request: Answer) -> Answer:
        mine: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self.waiting.append(mine)
        answer = await super().perform(request)
        self.waiting.popleft().set_result(answer)
        return await mine


class OneAtATime(ReferenceTransport):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.lock = asyncio.Lock()

    async def perform(self, request: Answer) -> Answer:
        async with self.lock:
            return await super().perform(request)


class TakesHalfRequests(ReferenceTransport):
    async def read(self, client: Client) -> Answer:
        try:
            return await super().read(client)
        except asyncio.IncompleteReadError as error:
            if error.partial:
                await self.store.propose(commands.put(b"half", error.partial))
            raise


class DropsWhoLeaves(ReferenceTransport):
    async def read(self, client: Client) -> Answer:
        request = await super().read(client)
        await asyncio.sleep(1.5)
        if client.at_eof():
            raise ConnectionError("gone")
        return request


class DiesOfRubbish(ReferenceTransport):
    async def read(self, client: Client) -> Answer:
        try:
            return await super().read(client)
        except DecodeError:
            await self._acceptor.stop()
            raise


class AnswersTwice(ReferenceTransport):
    def failure(self, error: RequestError) -> bytes:
        return 2 * super().failure(error)


class LetsEverybodyIn(ReferenceTransport):
    async def start(self) -> None:
        await super().start()
        self._connections_max = 1_000


class WaitsForEver(ReferenceTransport):
    async def _check_deadlines(self) -> None:
        """At no deadline."""


class KeepsEverything(ReferenceTransport):
    async def read(self, client: Client) -> Answer:
        try:
            return await super().read(client)
        except InvalidRequest:
            while await client.read(1 << 20):
                pass
            raise


class SkipsDeletions(ReferenceTransport):
    async def watch(self, request: Answer) -> AsyncIterator[bytes]:
        async for page in self.store.watch(request["after"]):
            for change in page.changes:
                if change.record is not None:
                    yield frame({"event": (change.revision, change.key, change.record.value)})


class RepeatsAfterResuming(ReferenceTransport):
    def watch(self, request: Answer) -> AsyncIterator[bytes]:
        return super().watch({**request, "after": max(0, request["after"] - 1)})


class WatchesEndSilently(ReferenceTransport):
    async def watch(self, request: Answer) -> AsyncIterator[bytes]:
        try:
            async for part in super().watch(request):
                yield part
        except RequestError:
            raise asyncio.CancelledError from None


class ListensAfterStop(ReferenceTransport):
    async def stop(self, deadline_s: float) -> None:
        stop, self._acceptor.stop = self._acceptor.stop, lambda: asyncio.sleep(0)
        await super().stop(deadline_s)
        self._acceptor.stop = stop


class CutsOffAtStop(ReferenceTransport):
    async def stop(self, deadline_s: float) -> None:
        await super().stop(0.0)


class WaitsForIdleClients(ReferenceTransport):
    async def stop(self, deadline_s: float) -> None:
        await self._acceptor.stop()
        await asyncio.wait([client.task for client in self._clients], timeout=deadline_s)
        await super().stop(deadline_s)


class IgnoresItsDeadline(ReferenceTransport):
    async def stop(self, _deadline_s: float) -> None:
        await super().stop(3_600.0)


class LeavesATaskBehind(ReferenceTransport):
    async def start(self) -> None:
        await super().start()
        self.ticking = asyncio.create_task(asyncio.sleep(3_600.0))


class StartsTooEarly(ReferenceTransport):
    async def start(self) -> None:
        self.starting = asyncio.get_running_loop().create_task(self.start_later())

    async def start_later(self) -> None:
        await asyncio.sleep(30.0)
        await super().start()


class StartsWithoutItsPort(ReferenceTransport):
    async def start(self) -> None:
        with suppress(ConfigError):
            await super().start()


class ServesStrangers(ReferenceTransport):
    def token(self, request: Answer) -> bytes | None:
        return b"secret" if request["op"] == "get" else super().token(request)


class LooksIntoTheStore(ReferenceTransport):
    async def start(self) -> None:
        self.storage = getattr(self.store, "_storage", None)
        await super().start()


class ReadsAnyLength(ReferenceTransport):
    async def read(self, client: Client) -> Answer:
        length = int.from_bytes(await client.readexactly(4), "big")
        return msgpack.decode(await client.readexactly(length), type=dict)


class IgnoresSecurity(ReferenceTransport):
    def __init__(self, store: Any, settings: Any) -> None:
        plain = structs.replace(settings, access="auto", token_file="", tls_cert_file="", tls_key_file="")
        super().__init__(store, plain)


class IgnoresClientCa(ReferenceTransport):
    def __init__(self, store: Any, settings: Any) -> None:
        super().__init__(store, structs.replace(settings, tls_client_ca_file=""))


class MakesUsersAdmins(ReferenceTransport):
    limits_callers = True


class LetsUsersReadEverything(MakesUsersAdmins):
    async def perform(self, request: Answer) -> Answer:
        if request["op"] != "get":
            raise InvalidRequest("forbidden")
        return await super().perform(request)


class KeepsTheCallerInSelf(ReferenceTransport):
    limits_callers = True

    async def read(self, client: Client) -> Answer:
        return {**await super().read(client), "client": client}

    async def perform(self, request: Answer) -> Answer:
        self.caller = request["client"].store
        await asyncio.sleep(0)
        return await perform(self.caller, request)


class DeduplicatesByContent(ReferenceTransport):
    async def perform(self, request: Answer) -> Answer:
        if request["op"] != "put":
            return await super().perform(request)
        key, value = request["key"], request["value"]
        command = commands.put(key, value, idempotency_key=hashlib.sha256(key + value).digest()[:16])
        return self.outcome("put", await self.store.propose(command))


class LogsRequests(ReferenceTransport):
    def token(self, request: Answer) -> bytes | None:
        logging.getLogger("mine").debug("request %r", request)
        return super().token(request)


class PrintsRequests(ReferenceTransport):
    def token(self, request: Answer) -> bytes | None:
        sys.stderr.write(f"{request}\n")
        return super().token(request)

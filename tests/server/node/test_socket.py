"""The node socket, between a whole node and either a worker's store or a misbehaving client."""

from __future__ import annotations

import asyncio
import os
import socket
import stat
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from typing import Any

import msgpack
import msgspec
import pytest

from raftkv_core import commands, limits
from raftkv_core.commands import Status
from raftkv_core.errors import (
    InvalidRequest,
    NotApplied,
    OutcomeUnknown,
    Overloaded,
    StorageError,
    Unavailable,
    node_stopping,
)
from raftkv_core.interfaces.consensus import Member
from raftkv_core.values import Change, Record
from raftkv_server._util.pause_detector import boottime
from raftkv_server.frontend import worker
from raftkv_server.fsm.snapshots.snapshot import read_header
from raftkv_server.ipc.calls import Calls, StatusCall
from raftkv_server.ipc.client import BATCH_COMMANDS_MAX, NodeClient
from raftkv_server.ipc.messages import FRAME_BYTES_MAX, PROTOCOL, News
from raftkv_server.node import in_process_store, ipc_server
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.process.datadir import Layout
from tests.support.waiting import until

Run = Callable[[Coroutine[Any, Any, Any]], Any]


def hang(node: NodeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all later proposals hang."""

    async def submit(_entry: bytes, _timeout_s: float) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(node.parts.engine, "place", lambda _entry: None)
    monkeypatch.setattr(node.parts.engine, "submit", submit)


def cut(node: NodeRuntime) -> None:
    """Close every connection, as a dying node does."""
    for connection in list(node.parts.server.connections):
        connection.abort()


def test_all_store_operations_work_over_the_socket(run: Run, connected: Any) -> None:
    """Commands, reads of every kind, watches, status and members, all over the socket."""

    async def work() -> None:
        async with connected() as (_node, store):
            outcome = await store.propose(commands.put(b"a", b"1", attributes={"content-type": "text/plain"}))
            assert (outcome.status, outcome.revision) == (Status.OK, 1)
            record, info = await store.get(b"a")
            assert (record.value, record.attributes) == (b"1", {"content-type": "text/plain"})
            assert (info.level, info.revision) == ("linearizable", 1)
            assert await store.get(b"missing", level="lease") is not None
            await store.propose(commands.put(b"b", b"2"))
            page = await store.range(b"", None, limit=1, count=True)
            assert ([key for key, _record in page.rows], page.more, page.count) == ([b"a"], True, 2)
            changes = await store.changes(0)
            assert [(change.revision, change.key) for change in changes.changes] == [(1, b"a"), (2, b"b")]
            assert (await store.get(b"a", revision=1))[0].value == b"1"
            previous = (await store.propose(commands.delete(b"a", want_previous=True))).payload
            assert previous[0] == 1
            assert previous[1][0][0] == b"a"
            assert (await store.status())["node_id"] == "node1"
            (member,) = await store.members()
            assert (member.node_id, member.address, member.role) == ("node1", "127.0.0.1:8088", "leader")
            for change in (
                store.add_member(Member("n2", "h:1")),
                store.remove_member("n2"),
                store.transfer_leadership(None),
            ):
                with pytest.raises(InvalidRequest) as refused:
                    await change
                assert refused.value.code == "membership_unsupported"

    run(work())


def test_many_keys_are_read_at_one_revision(run: Run, connected: Any) -> None:
    """Records come in the requested order, None for a missing key, over the socket or not, for any number of keys."""

    async def work() -> None:
        async with connected() as (node, store):
            for number in range(3):
                await store.propose(commands.put(b"%d" % number, b"value %d" % number))
            for keys in ([b"2", b"missing", b"0"], [b"2", b"missing", b"0"] * 100):
                for each in (store, node.store):
                    records, info = await each.get_many(keys)
                    assert (info.level, info.revision, len(records)) == ("linearizable", 3, len(keys))
                    assert [record and record.value for record in records[:3]] == [b"value 2", None, b"value 0"]
            with pytest.raises(InvalidRequest):
                await store.get_many([b"0", b""])

    run(work())


def test_transport_metrics_appear_in_the_status(run: Run, connected: Any) -> None:
    """The status shows each transport's newest figures."""

    async def work() -> None:
        async with connected() as (node, store):
            await store.tell_figures("lines", {"requests_total": 1})
            await store.tell_figures("lines", {"requests_total": 2})
            await node.store.tell_figures("other", {"connections": 3})
            figures = (await store.status())["figures"]
            assert figures["transports"] == {"lines": {"requests_total": 2}, "other": {"connections": 3}}
            assert figures["proposer"]
            for_other_members = node.parts.status.for_cluster_query()["figures"]
            assert for_other_members["transports"] == figures["transports"]

    run(work())


def test_commands_of_one_loop_iteration_share_an_entry(run: Run, connected: Any) -> None:
    """Two hundred clients at once cost the node one entry."""

    async def work() -> None:
        async with connected() as (node, store):
            entries = node.parts.proposer.metrics()["entries"]
            outcomes = await asyncio.gather(*(store.propose(commands.put(b"%d" % n, b"v")) for n in range(200)))
            assert [outcome.revision for outcome in outcomes] == list(range(1, 201))
            assert node.parts.proposer.metrics()["entries"] <= entries + 2, "a report may come between"

    run(work())


def test_full_batch_of_commands_is_sent_before_the_event_loop_iteration_ends(
    run: Run, connected: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node starts on a busy worker's commands while the worker is still reading other requests."""

    async def work() -> None:
        async with connected() as (_node, store):
            client = store._client
            sent: list[int] = []
            flush = client._protocol.flush

            def record(*messages: Any) -> None:
                sent.extend(len(message.commands) for message in messages)
                flush(*messages)

            monkeypatch.setattr(client._protocol, "flush", record)
            put = (client.propose(commands.put(b"%d" % n, b"v")) for n in range(BATCH_COMMANDS_MAX + 4))
            futures = [asyncio.ensure_future(each) for each in put]
            await asyncio.sleep(0)
            assert sum(sent) == BATCH_COMMANDS_MAX, "before this tick ends"
            assert len({outcome.revision for outcome in await asyncio.gather(*futures)}) == len(futures)

    run(work())


def test_concurrent_gets_are_batched_into_one_request_to_the_node(
    run: Run, connected: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Fifty readers at once cost the node one call, or as many as their values need; each gets its own answer."""

    async def work() -> None:
        async with connected() as (_node, store):
            for number in range(20):
                await store.propose(commands.put(b"%d" % number, b"%d" % number * 100))
            calls: list[str] = []
            original = Calls.run

            async def run(of_node: Any, method: str, arguments: Any, timeout_s: float) -> Any:
                assert method == "get_rows"
                calls.append(msgspec.msgpack.decode(arguments)[1])
                return await original(of_node, method, arguments, timeout_s)

            monkeypatch.setattr(Calls, "run", run)

            async def read_all() -> None:
                found = await asyncio.gather(*(store.get(b"%d" % n) for n in range(50)))
                values = [None if record is None else record.value for record, _info in found]
                assert values == [b"%d" % n * 100 if n < 20 else None for n in range(50)]
                assert {info.level for _record, info in found} == {"linearizable"}

            await read_all()
            assert len(calls) == 1
            monkeypatch.setattr(in_process_store, "ROWS_BYTES", 400)
            await read_all()
            assert 6 <= len(calls) <= 12, "two or three values fit into one answer"
            calls.clear()
            both = await asyncio.gather(store.get(b"1", level="stale"), store.get(b"1", level="lease"))
            assert sorted(info.level for _record, info in both) == sorted(calls) == ["lease", "stale"]

    run(work())


def test_failed_batch_read_fails_all_its_readers(run: Run, connected: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody waits for an answer that cannot come."""

    async def work() -> None:
        async with connected() as (_node, store):
            monkeypatch.setattr(Calls, "run", _no_quorum)
            reading = [asyncio.ensure_future(store.get(b"%d" % n, timeout_s=5.0)) for n in range(3)]
            for end in await asyncio.gather(*reading, return_exceptions=True):
                assert isinstance(end, Unavailable)
                assert "no quorum" in str(end)

    run(work())


async def _no_quorum(*_call: Any) -> Any:
    raise Unavailable("no quorum")


def test_socket_is_accessible_only_to_its_owner(run: Run, start_node: Any, layout: Layout) -> None:
    """The socket has mode 0600, in a folder with mode 0700."""

    async def work() -> None:
        async with start_node():
            path = layout.node_socket()
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700

    run(work())


@pytest.mark.parametrize("what", ["socket", "folder"])
def test_deleted_socket_is_recreated(run: Run, start_node: Any, layout: Layout, monkeypatch: Any, what: str) -> None:
    """A cleaner of temporary files does not cut later workers off from the node."""

    async def work() -> None:
        monkeypatch.setattr(ipc_server, "POLL_INTERVAL_S", 0.01)
        async with start_node():
            path = layout.node_socket()
            path.unlink()
            if what == "folder":
                path.parent.rmdir()
            await until(lambda: layout.node_socket().is_socket())
            client = NodeClient(layout.node_socket, "node1", pending_max=10)
            await client.start(60.0)
            assert client.node_pid == os.getpid()
            await client.close()
        assert not layout.socket_file.exists()

    run(work())


def test_wrong_node_id_is_refused(run: Run, start_node: Any, layout: Layout) -> None:
    """A worker whose configuration names another node must not read this one's answers."""

    async def work() -> None:
        async with start_node():
            client = NodeClient(layout.node_socket, "node9", pending_max=10)
            await client.start(0.2)
            await until(lambda: "no connection yet" not in str(client.unavailable()))
            with pytest.raises(Unavailable, match="this is node node1, not node9"):
                await client.propose(b"")
            await client.close()

    run(work())


async def speak(layout: Layout, *messages: Any) -> list[Any]:
    """Send a frame by hand, and return the answers until the node closes the connection."""
    reader, writer = await asyncio.open_unix_connection(str(layout.node_socket()))
    payload = msgpack.packb(list(messages))
    writer.write(len(payload).to_bytes(4, "big") + payload)
    data = await reader.read()
    writer.close()
    answers = []
    while data:
        length = int.from_bytes(data[:4], "big")
        answers += msgpack.unpackb(data[4 : 4 + length])[3]
        data = data[4 + length :]
    return answers


def test_protocol_version_mismatch_is_refused_with_both_versions(run: Run, start_node: Any, layout: Layout) -> None:
    """The error names both releases, whatever else the newer one sends."""

    async def work() -> None:
        async with start_node():
            [[tag, reason]] = await speak(layout, [0, PROTOCOL + 1, "node1", 1, "9.9.9"])
            assert tag == 1
            assert "9.9.9" in reason
            assert f"protocol {PROTOCOL}" in reason

    run(work())


def test_handshake_stays_compatible_with_older_releases(run: Run, start_node: Any, layout: Layout) -> None:
    """Both sides keep the first handshake, so that a new release can back up a node that still runs an old one."""

    async def work() -> None:
        assert NodeClient(layout.node_socket, "node1", pending_max=1)._hello.protocol == 1
        async with start_node():
            reader, writer = await asyncio.open_unix_connection(str(layout.node_socket()))
            hello = msgpack.packb([[0, 1, "node1", 1, "0.1.0"]])
            writer.write(len(hello).to_bytes(4, "big") + hello)
            length = int.from_bytes(await reader.readexactly(4), "big")
            [[tag, node_id, *_rest]] = msgpack.unpackb(await reader.readexactly(length))[3]
            assert (tag, node_id) == (0, "node1")
            writer.close()

    run(work())


def test_client_gets_the_handshake_refusal_even_if_it_has_already_sent_a_command(
    run: Run, start_node: Any, layout: Layout
) -> None:
    """Other messages in the same frame are ignored, and do not hide the reason."""

    async def work() -> None:
        async with start_node() as node:
            [[tag, reason]] = await speak(
                layout, [0, PROTOCOL, "node9", 1, "0.1.0"], [1, 1, 1_000, [commands.put(b"a", b"1")]]
            )
            assert (tag, "node9" in reason) == (1, True)
            assert node.parts.machine.state.keys == 0

    run(work())


def test_invalid_handshake_closes_the_connection(run: Run, start_node: Any, layout: Layout, logger: Any) -> None:
    """If the first message is not a hello, or is invalid, the node closes the connection without an answer."""

    async def work() -> None:
        async with start_node() as node:
            assert await speak(layout, [1, 1, 1_000, [commands.put(b"a", b"1")]]) == []
            assert await speak(layout, "GET / HTTP/1.1") == []
            assert node.parts.machine.state.keys == 0
            assert logger.said("closed a connection")

    run(work())


def test_connection_without_a_handshake_times_out(
    run: Run, start_node: Any, layout: Layout, monkeypatch: Any
) -> None:
    """An idle connection holds nothing for long."""

    async def work() -> None:
        monkeypatch.setattr(ipc_server, "HELLO_S", 0.01)
        async with start_node():
            reader, writer = await asyncio.open_unix_connection(str(layout.node_socket()))
            assert await reader.read() == b""
            writer.close()

    run(work())


def test_disconnect_after_sending_gives_an_unknown_outcome(run: Run, connected: Any, monkeypatch: Any) -> None:
    """The node may have proposed the command; only one that was never sent is certainly not applied."""

    async def work() -> None:
        async with connected() as (node, store):
            hang(node, monkeypatch)
            waiting = asyncio.ensure_future(store.propose(commands.put(b"a", b"1")))
            await store.status()  # the put has left by then; a command that waits may also be the node's own
            await until(lambda: node.parts.proposer.waiting_commands)
            cut(node)
            with pytest.raises(OutcomeUnknown, match="after the command was sent"):
                await waiting

    run(work())


def test_command_fails_with_not_applied_if_the_connection_breaks_before_it_is_sent(run: Run, connected: Any) -> None:
    """A command that was still in this process when the connection broke is safe to send again."""

    async def work() -> None:
        async with connected() as (node, store):
            client = store._client
            client._protocol.writable = False  # as when the node's socket is full
            waiting = asyncio.ensure_future(store.propose(commands.put(b"a", b"1")))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            cut(node)
            with pytest.raises(NotApplied) as error:
                await waiting
            assert error.value.outcome == "not_applied"
            assert node.parts.machine.state.keys == 0

    run(work())


def test_read_interrupted_by_a_disconnect_is_retryable(run: Run, connected: Any, monkeypatch: Any) -> None:
    """A read changes nothing, so its outcome is never unknown."""

    async def work() -> None:
        async with connected() as (node, store):

            async def read_index(_level: str, _timeout_s: float) -> int:
                cut(node)
                return await asyncio.Event().wait()  # type: ignore[return-value]

            monkeypatch.setattr(node.parts.reads.buffered.barrier, "_read_index", read_index)
            with pytest.raises(Unavailable):
                await store.get(b"a")

    run(work())


def test_caller_with_alternative_nodes_fails_fast_when_the_node_is_down(run: Run, connected: Any) -> None:
    """A node that is down sends no updates, and may stay down for long."""

    async def work() -> None:
        async with connected() as (node, store):
            waiting = asyncio.ensure_future(anext(store.watch(0, is_patient=False)))
            await until(lambda: bool(node.parts.state.watched.ranges))
            cut(node)
            for waits in (waiting, store._client.notifier.reached(1)):
                with pytest.raises(Unavailable) as error:
                    await waits
                assert error.value.code == "node_away"

    run(work())


def test_command_in_flight_at_its_deadline_has_an_unknown_outcome(run: Run, connected: Any, monkeypatch: Any) -> None:
    """The node reports a command in flight at its deadline as unknown. Its late outcome does no harm."""

    async def work() -> None:
        async with connected() as (node, store):
            place, submit = node.parts.engine.place, node.parts.engine.submit
            late: list[bytes] = []

            async def hold(entry: bytes, _timeout_s: float) -> None:
                late.append(entry)

            monkeypatch.setattr(node.parts.engine, "place", lambda _entry: None)
            monkeypatch.setattr(node.parts.engine, "submit", hold)
            monkeypatch.setattr("raftkv_server.ipc.client.GRACE_S", 60.0)  # the node's answer, however late
            with pytest.raises(OutcomeUnknown, match="deadline"):
                await store.propose(commands.put(b"a", b"1"), timeout_s=0.05)
            monkeypatch.setattr(node.parts.engine, "place", place)
            monkeypatch.setattr(node.parts.engine, "submit", submit)
            for entry in late:  # the node's own reports may be among them
                await submit(entry, 1.0)
            assert (await store.propose(commands.put(b"b", b"2"))).status == Status.OK
            assert (await store.get(b"a"))[0].value == b"1"

    run(work())


def test_command_is_not_sent_on_a_connection_closed_by_the_node(run: Run, connected: Any) -> None:
    """The worker's loop has not yet seen the close. A command sent now would have an unknown outcome."""

    async def work() -> None:
        async with connected() as (node, store):
            for connection in node.parts.server.connections:
                with socket.socket(fileno=os.dup(connection.descriptor)) as nodes_end:
                    nodes_end.shutdown(socket.SHUT_RDWR)
            assert store._client.connected
            with pytest.raises(Unavailable) as error:
                await store.propose(commands.put(b"a", b"1"))
            assert error.value.code == "node_away"

    run(work())


def test_unsent_membership_change_is_not_applied(run: Run, connected: Any) -> None:
    """A change requested on a connection that had ended unnoticed can be requested again."""

    async def work() -> None:
        async with connected() as (_node, store):
            store._client._protocol.abort()
            with pytest.raises(Unavailable):
                await store.remove_member("n2")

    run(work())


def test_request_to_a_silent_node_times_out(run: Run, connected: Any, monkeypatch: Any) -> None:
    """If no answer comes at all, the worker ends the wait a little after the deadline."""

    async def work() -> None:
        async with connected() as (node, store):
            monkeypatch.setattr(node.parts.writes.admission, "propose", lambda *_: None)
            with pytest.raises(OutcomeUnknown, match="did not answer"):
                await store.propose(commands.put(b"a", b"1"), timeout_s=0.01)

    run(work())


def test_worker_reconnects_after_a_node_restart(run: Run, start_node: Any, layout: Layout) -> None:
    """While the node is down requests are refused as not applied; afterwards they work, and a watch resumes."""

    async def work() -> None:
        async with start_node() as node:
            store = await worker.connect(layout.resolved_file)
            await store.propose(commands.put(b"a", b"1"))
            watch = store.watch(1)
            waiting = asyncio.ensure_future(watch.__anext__())
            await until(lambda: bool(node.parts.state.watched.ranges))
        await until(lambda: not store._client.connected)
        with pytest.raises(Unavailable) as refused:
            await store.propose(commands.put(b"b", b"2"))
        assert refused.value.outcome == "not_applied"
        async with start_node():
            await until(lambda: store._client.connected)
            await store.propose(commands.put(b"c", b"3"))
            assert (await store.get(b"a"))[0].value == b"1"
            seen = [change.key for change in (await waiting).changes]
            while b"c" not in seen:
                seen += [change.key for change in (await watch.__anext__()).changes]
            await watch.aclose()
            await store.close()

    run(work())


@pytest.mark.parametrize("is_stopping", [True, False])
def test_watch_that_is_replaying_history_resumes_after_a_node_restart(
    run: Run, start_node: Any, layout: Layout, is_stopping: bool
) -> None:
    """The watch resumes whether its read met a node that was stopping or one that was gone."""

    async def work() -> None:
        async with start_node():
            store = await worker.connect(layout.resolved_file)
            await store.propose(commands.put(b"a", b"1"))
            # Once the change is committed, a watch can get it only by reading.
            await store.progress()
            feed, failed = store._client.feed, []

            async def fail(*_arguments: Any, **_options: Any) -> None:
                failed.append(True)
                raise node_stopping() if is_stopping else store._client.unavailable()

            feed.changes = fail
            watch = store.watch(0, heartbeat_s=3_600)
            waiting = asyncio.ensure_future(anext(watch))
            await until(lambda: waiting.done() or any(failed))
            with pytest.raises(Unavailable):
                await anext(store.watch(0, is_patient=False))
            async with aclosing(store.watch(0, heartbeat_s=0.01)) as beating:
                assert await anext(beating) == ([], 0)
        feed.changes = store.changes
        async with start_node():
            await until(lambda: store._client.connected)
            await store.propose(commands.put(b"b", b"2"))
            assert (await waiting).changes[0].key == b"a"
            await watch.aclose()
            await store.close()
        with pytest.raises(Unavailable):
            await anext(store.watch(0))

    run(work())


@pytest.mark.parametrize("waiter", ["watch", "read"])
def test_engine_is_notified_of_watchers_and_revision_waiters(run: Run, connected: Any, waiter: str) -> None:
    """So a follower delays neither a watch nor a read of a coming revision."""

    async def work() -> None:
        async with connected() as (node, store):
            told = [False]
            node.parts.engine.set_watched = told.append
            revision = (await store.propose(commands.put(b"a", b"1"))).revision
            waiting = asyncio.ensure_future(
                anext(store.watch(revision)) if waiter == "watch" else store.get(b"a", min_revision=revision + 1)
            )
            await until(lambda: told[-1])
            waiting.cancel()
            await until(lambda: not told[-1])

    run(work())


def test_worker_can_start_before_its_node(run: Run, start_node: Any, layout: Layout, monkeypatch: Any) -> None:
    """`connect` returns, requests report that the node is down, and later they work."""

    async def work() -> None:
        async with start_node():
            resolved = layout.resolved_file.read_bytes()
        monkeypatch.setattr(worker, "CONNECT_WAIT_S", 0.05)
        layout.resolved_file.write_bytes(resolved)
        store = await worker.connect(layout.resolved_file)
        with pytest.raises(Unavailable, match="not connected to the node"):
            await store.get(b"a")
        async with start_node():
            await until(lambda: store._client.connected)
            await store.propose(commands.put(b"a", b"1"))
            await store.close()

    run(work())


def test_worker_refuses_commands_beyond_its_queue_limit(run: Run, connected: Any, monkeypatch: Any) -> None:
    """A worker does not queue commands that the node would refuse anyway."""

    async def work() -> None:
        async with connected() as (_node, store):
            store._client._pending_max = 5
            results = await asyncio.gather(
                *(store.propose(commands.put(b"%d" % n, b"v")) for n in range(8)), return_exceptions=True
            )
            assert [type(result) is Overloaded for result in results] == [False] * 5 + [True] * 3

    run(work())


def test_a_page_too_large_for_the_socket_is_refused(run: Run, connected: Any, monkeypatch: Any) -> None:
    """The remedy is a smaller page, so the error says so; the connection stays."""

    async def work() -> None:
        monkeypatch.setattr(ipc_server, "FRAME_BYTES_MAX", 100_000)
        async with connected() as (_node, store):
            for n in range(3):
                await store.propose(commands.put(b"%d" % n, bytes(50_000)))
            with pytest.raises(InvalidRequest, match="fewer rows"):
                await store.range(b"", None)
            assert len((await store.range(b"", None, limit=1)).rows) == 1

    run(work())


def test_delete_events_from_revoking_the_largest_possible_lease_fit_in_one_frame() -> None:
    """A page of changes cannot end within a revision, so no watch would get past a longer one."""
    number = (1 << 63) - 1
    record = Record(number, number, number, number, bytes(limits.WIDE_BYTES_MAX // limits.WIDE_KEYS_MAX), None)
    change = Change(number, limits.WIDE_KEYS_MAX, bytes(limits.KEY_BYTES_MAX), None, record)
    earlier_bytes = 4 * limits.ENTRY_BYTES_MAX
    assert len(msgspec.msgpack.encode(change)) * limits.WIDE_KEYS_MAX + earlier_bytes < FRAME_BYTES_MAX


@pytest.mark.parametrize("method", ["drop_everything", "get"])
def test_invalid_calls_are_reported_as_client_errors(run: Run, connected: Any, method: str) -> None:
    """An unknown method or wrong arguments are reported as the caller's error."""

    class WrongCall(StatusCall):
        arguments: str

    WrongCall.method = method

    async def work() -> None:
        async with connected() as (_node, store):
            with pytest.raises(InvalidRequest):
                await store._call(WrongCall("no such arguments"))

    run(work())


@pytest.mark.parametrize("fault", [StorageError("the disk is gone"), KeyError("n2")])
def test_interrupted_membership_change_has_an_unknown_outcome(
    run: Run, connected: Any, monkeypatch: Any, fault: Exception
) -> None:
    """The engine may have started the change. A read that fails this way can be repeated."""

    async def fail(*_arguments: Any) -> None:
        raise fault

    async def work() -> None:
        async with connected() as (node, store):
            monkeypatch.setattr(node.parts.engine, "remove_member", fail)
            monkeypatch.setattr(node.parts.engine, "ask_member_statuses", fail)
            with pytest.raises(OutcomeUnknown):
                await store.remove_member("n2")
            with pytest.raises(Unavailable):
                await store.members()

    run(work())


def test_backup_during_writes_is_consistent(run: Run, connected: Any) -> None:
    """A backup taken during writes has a matching label, length and content."""

    async def work() -> None:
        async with connected() as (node, store):
            for start in range(0, 200, 50):
                await asyncio.gather(
                    *(store.propose(commands.put(b"%d" % n, bytes(50_000))) for n in range(start, start + 50))
                )
            stream = await store._client.backup()
            writing = asyncio.ensure_future(store.propose(commands.put(b"later", b"1")))
            data = b"".join([chunk async for chunk in stream.chunks()])
            await stream.close()
            await writing
            assert len(data) == stream.length_bytes > 2 * ipc_server.SNAPSHOT_WINDOW_BYTES
            assert read_header(data).position == stream.label
            assert node.parts.state.storage.figures()["snapshots_open"] == 1, "only apply's own"

    run(work())


@pytest.mark.long
def test_slow_backup_receiver_causes_backpressure(run: Run, connected: Any) -> None:
    """The node sends no more than the window allows, and a cancelled stream releases its pin."""

    async def work() -> None:
        async with connected() as (node, store):
            for start in range(0, 400, 50):
                await asyncio.gather(
                    *(store.propose(commands.put(b"%d" % n, bytes(50_000))) for n in range(start, start + 50))
                )
            stream = await store._client.backup()

            def received() -> int:
                return sum(len(chunk.data) for chunk in stream._queue._queue)

            await until(lambda: received() >= ipc_server.SNAPSHOT_WINDOW_BYTES)
            for _ in range(10):  # had the node gone on, some of it would come before these answers
                await store.propose(commands.put(b"others", b"go on"))
                await store.status()
            assert received() <= ipc_server.SNAPSHOT_WINDOW_BYTES + (1 << 20) < stream.length_bytes
            await stream.close()
            await until(lambda: node.parts.state.storage.figures()["snapshots_open"] == 1)

    run(work())


def test_worker_refuses_writes_just_after_its_process_was_paused(run: Run, connected: Any) -> None:
    """Writes are refused briefly after the worker was paused, and whenever the node reads them after
    their deadline."""

    async def work() -> None:
        async with connected() as (_node, store):
            detector = store._client._pause_detector
            detector._checked_at -= 3_600
            with pytest.raises(Unavailable, match="was paused"):
                await store.propose(commands.put(b"a", b"old"))
            detector.distrusted_until = 0.0
            detector.check = lambda: boottime() - 60
            with pytest.raises(Unavailable, match="deadline"):
                await store.propose(commands.put(b"a", b"old"))
            del detector.check
            assert (await store.propose(commands.put(b"a", b"new"))).revision == 1

    run(work())


def test_stalled_worker_receives_only_the_newest_node_update(run: Run, connected: Any) -> None:
    """The worker gets only the newest update: a stopped process must not fill the node's memory."""

    async def work() -> None:
        async with connected() as (node, store):
            wait = asyncio.ensure_future(store._client.notifier.reached(20))
            await until(lambda: node.parts.state.notifier.watched)
            [connection] = node.parts.server.connections
            connection.pause_writing()
            sent: list[Any] = []
            send = connection.send
            connection.send = lambda message: (sent.append(message), send(message))[1]
            for number in range(20):
                await node.store.propose(commands.put(b"a", b"%d" % number))
                await node.store.get_many([])  # waits for a commit
            assert sent == []
            connection.resume_writing()
            await wait
            assert sent == [News(20)]

    run(work())


def test_event_dropped_under_backpressure_does_not_wait_for_a_lazy_commit(run: Run, connected: Any) -> None:
    """The watch gets the event as soon as its worker reads again."""

    async def work() -> None:
        async with connected() as (node, store), aclosing(store.watch(0, heartbeat_s=3_600.0)) as pages:
            state = node.parts.state
            first_page = asyncio.ensure_future(anext(pages))
            await until(lambda: state.watched.ranges)
            state.committer._delay_s = 3_600.0
            await state.committer.visible(node.parts.machine.applied.index)

            [connection] = node.parts.server.connections
            connection.pause_writing()
            await node.store.propose(commands.put(b"a", b"1"))
            assert state.committer._requested is None, "a stalled worker must cause no commit"
            connection.resume_writing()
            page = await asyncio.wait_for(first_page, 30.0)
            assert [change.key for change in page.changes] == [b"a"]

    run(work())


def test_node_fault_fails_pending_requests_at_once(
    run: Run, start_node: Any, layout: Layout, monkeypatch: Any
) -> None:
    """This happens before anything is closed, which may take long on a hung disk."""

    async def work() -> None:
        monkeypatch.setattr("raftkv_server.node.runtime.HOUSEKEEPING_S", 0.01)
        async with start_node(crash=True) as node:
            store = await worker.connect(layout.resolved_file)
            # otherwise the node's own report would be the waiting command
            await until(lambda: node.parts.machine.members and not node.parts.proposer.waiting_commands)
            hang(node, monkeypatch)
            waiting = asyncio.ensure_future(store.propose(commands.put(b"a", b"1"), timeout_s=60.0))
            told: list[bool] = []
            stop = node.parts.engine.stop

            async def stopping(**options: Any) -> None:
                await asyncio.wait([waiting], timeout=5.0)
                told.append(waiting.done())
                await stop(**options)

            monkeypatch.setattr(node.parts.engine, "stop", stopping)
            await until(lambda: node.parts.proposer.waiting_commands)
        assert told == [True]
        with pytest.raises(OutcomeUnknown, match="stopped before"):
            await waiting
        await store.close()

    run(work())


def test_clean_stop_lets_in_flight_commands_finish(run: Run, start_node: Any, layout: Layout) -> None:
    """A clean stop answers the accepted commands, and refuses the rest as not applied."""

    async def work() -> None:
        async with start_node():
            store = await worker.connect(layout.resolved_file)
            waiting = [asyncio.ensure_future(store.propose(commands.put(b"%d" % n, b"v"))) for n in range(100)]
            await asyncio.sleep(0)
        results = await asyncio.gather(*waiting, return_exceptions=True)
        assert not [result for result in results if isinstance(result, OutcomeUnknown)]
        await store.close()

    run(work())

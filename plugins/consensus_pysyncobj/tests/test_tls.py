"""TLS between members, and the steps by which a running cluster changes to it or to another secret."""

from __future__ import annotations

import asyncio
import random
import ssl
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from raftkv_consensus_pysyncobj.messages import Beat
from raftkv_consensus_pysyncobj.peer_transport import PeerTransport
from raftkv_consensus_pysyncobj.plugin import PYSYNCOBJ, PySyncObjSettings
from raftkv_consensus_pysyncobj.tls import TlsError, TlsSession

from raftkv_server.tls import MemberTlsSettings
from raftkv_testing.simulation.context import Simulation
from raftkv_testing.simulation.virtual import run_virtual
from tests.support.certificates import Authority

OLD, NEW = b"the old secret of the cluster", b"the new secret of the cluster"
HOSTS = ["127.0.0.1"]
AUTHORITY = Authority()


class End(NamedTuple):
    tls: MemberTlsSettings = MemberTlsSettings()
    secret: bytes = OLD
    previous_secret: bytes = b""


class Call(NamedTuple):
    arrived: bool
    refusal: str
    logs: list[str]
    """Of the called node and of the caller."""


def call(caller: End, called: End, first: Any = lambda: None) -> Call:
    """Start both, call `first`, and send a message from one to the other."""

    async def run() -> Call:
        simulation = Simulation(1)
        nodes = simulation.add_nodes(2)
        heard: list[Any] = []
        lives = [node.begin(members=simulation.members, on_fatal=heard.append) for node in nodes.values()]
        there, here = (
            PeerTransport(
                replace(life.context, previous_secret=end.previous_secret),
                end.secret,
                silence_s=2.0,
                queue_bytes_max=1 << 20,
                tls=end.tls,
            )
            for life, end in zip(lives, (called, caller), strict=True)
        )
        there.on_message = lambda _peer, message: heard.append(message)
        await there.listen()
        first()
        link = here.link("node1", nodes["node1"].member.address)
        for _ in range(300):
            await asyncio.sleep(0.01)
            if link.connected or link.refusal:
                break
        here.send("node1", Beat(3, 4))
        await asyncio.sleep(0.015)
        result = Call(heard == [Beat(3, 4)], link.refusal, [str(life.log_lines) for life in lives])
        here.close()
        there.close()
        await asyncio.sleep(0.1)
        return result

    return run_virtual(run())


def member(folder: Path, authority: Authority = AUTHORITY, *, both: bool = False, **faults: Any) -> End:
    files = authority.issue(folder, **{"hosts": HOSTS, **faults})
    Path(files["tls_authority_file"]).write_bytes(AUTHORITY.pem)
    return End(MemberTlsSettings(**files, tls_accept_clear_text=both))


@pytest.mark.parametrize(("caller", "called"), list(product(range(3), repeat=2)))
def test_peers_connect_only_if_they_are_at_most_one_tls_migration_stage_apart(
    tmp_path: Path, caller: int, called: int
) -> None:
    """Of the stages clear text, both and TLS, only the first and last refuse each other, citing the setting."""
    steps = End(), member(tmp_path / "both", both=True), member(tmp_path / "tls")
    result = call(steps[caller], steps[called])
    assert result.arrived == (abs(caller - called) < 2)
    assert result.arrived or "tls_accept_clear_text" in result.refusal
    assert ("is in clear text" in result.logs[1]) == ((caller, called) == (1, 0))


@pytest.mark.parametrize(("caller", "called"), list(product(range(4), repeat=2)))
def test_peers_connect_during_secret_rotation_if_they_share_a_secret(caller: int, called: int) -> None:
    """The stages are old, both and new. An unset previous secret must not admit a node without a secret."""
    steps = End(), End(secret=NEW, previous_secret=OLD), End(secret=NEW), End(secret=b"")
    shared = caller == called or (abs(caller - called) == 1 and 3 not in (caller, called))
    result = call(steps[caller], steps[called])
    assert result.arrived == shared
    assert shared or "the secrets differ" in result.refusal


@pytest.mark.parametrize(
    ("fault", "seen", "told"),
    [
        ({"days": -1}, "certificate has expired", "certificate expired"),
        ({"authority": Authority("other")}, "unable to get local issuer", "unknown ca"),
    ],
)
def test_a_bad_certificate_is_refused_at_either_end(tmp_path: Path, fault: Any, seen: str, told: str) -> None:
    """Both ends learn the reason."""
    good, bad = member(tmp_path / "good"), member(tmp_path / "bad", **fault)
    calling, called = call(bad, good), call(good, bad)
    assert not calling.arrived
    assert not called.arrived
    assert (told in calling.refusal, seen in calling.logs[0]) == (True, True), calling
    assert (seen in called.refusal, told in called.logs[0]) == (True, True), called


def test_a_certificate_for_another_host_is_refused(tmp_path: Path) -> None:
    """The caller compares it with the address that it called."""
    result = call(member(tmp_path / "good"), member(tmp_path / "bad", hosts=["other.example.org"]))
    assert not result.arrived
    assert "mismatch" in result.refusal


def test_client_certificate_is_refused_on_the_peer_port(tmp_path: Path) -> None:
    """It has the members' authority, and the cluster has no secret."""
    good, client = member(tmp_path / "good"), member(tmp_path / "client", client_only=True)
    result = call(client._replace(secret=b""), good._replace(secret=b""))
    assert not result.arrived
    assert "serverAuth" in result.logs[0]


def test_wrong_cluster_secret_is_refused_even_with_a_valid_certificate(tmp_path: Path) -> None:
    """A client's certificate may come from the members' authority."""
    good = member(tmp_path)
    assert "the secrets differ" in call(good._replace(secret=NEW), good).refusal


def test_bad_certificate_falls_back_to_clear_text_during_migration(tmp_path: Path) -> None:
    """Members that accept both go on in clear text, and say why."""
    result = call(member(tmp_path / "good", both=True), member(tmp_path / "bad", both=True, days=-1))
    assert result.arrived
    assert "certificate has expired" in result.logs[1]


def test_certificate_files_are_reloaded_without_a_restart_unless_incomplete(tmp_path: Path) -> None:
    """Neither peer is restarted."""
    expired = member(tmp_path, days=-1)
    assert call(expired, expired, lambda: member(tmp_path)).arrived
    assert call(expired, expired, lambda: (tmp_path / "key.pem").write_text("")).arrived


def handshake(client: ssl.SSLContext, server: ssl.SSLContext) -> tuple[TlsSession, TlsSession]:
    caller, called = TlsSession(client, HOSTS[0]), TlsSession(server, None)
    for _ in range(2):
        caller.advance_handshake(called.unsent())
        called.advance_handshake(caller.unsent())
    return caller, called


def test_only_tls_1_3_with_a_certificate_is_accepted(tmp_path: Path) -> None:
    """The listener refuses an older version, and a caller that shows no certificate."""
    server, old = member(tmp_path).tls.tls_contexts()
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(TlsError, match="unsupported protocol"):
        handshake(old, server)
    with pytest.raises(TlsError, match="did not return a certificate"):
        handshake(ssl.create_default_context(cadata=AUTHORITY.pem.decode()), server)


def test_fragmented_tls_records_are_reassembled_and_tampered_records_are_rejected(tmp_path: Path) -> None:
    """Nothing waits in the session once its record is complete."""
    server, client = member(tmp_path).tls.tls_contexts()
    caller, called = handshake(client, server)
    choice = random.Random(1)
    for size in (1, 16_383, 16_384, 16_385, 200_000):
        data = choice.randbytes(size)
        sent, received = caller.encrypt(data) + caller.encrypt(b"next"), b""
        while sent:
            cut = choice.choice((1, 4, 5, 1_000, 70_000))
            received, sent = received + called.decrypt(sent[:cut]), sent[cut:]
        assert received == data + b"next"
    sent = caller.encrypt(b"value")
    with pytest.raises(TlsError, match=r"bad record mac|record layer failure"):  # by the release of OpenSSL
        called.decrypt(sent[:-1] + bytes([sent[-1] ^ 1]))


def test_close_notify_of_a_peer_is_an_error(tmp_path: Path) -> None:
    """A closed session consumes no more bytes, so a reader that continued would block the event loop."""
    server, client = member(tmp_path).tls.tls_contexts()
    caller, called = handshake(client, server)
    with pytest.raises(ssl.SSLWantReadError):  # it waits for the peer's own alert
        caller._tls.unwrap()
    with pytest.raises(TlsError, match="the peer closed the TLS session"):
        called.decrypt(caller._outgoing.read())


def test_certificates_replace_the_cluster_secret_only_if_tls_is_required(tmp_path: Path) -> None:
    """Beyond loopback, a port that accepts both TLS and clear text needs the cluster's secret."""
    files: Any = AUTHORITY.issue(tmp_path)
    assert PYSYNCOBJ.protected(PySyncObjSettings(**files))
    assert not PYSYNCOBJ.protected(PySyncObjSettings(**files, tls_accept_clear_text=True))
    with pytest.raises(ValueError, match="tls_accept_clear_text needs"):
        PySyncObjSettings(tls_accept_clear_text=True)

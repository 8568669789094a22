"""A client follows its token file, but work that has begun keeps its token."""

from __future__ import annotations

import os
import re
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv_client import Client, Forbidden, OutcomeUnknown
from raftkv_client.connections import nodes as nodes_module
from raftkv_client.connections.http_codec import Request
from raftkv_client.connections.nodes import Nodes
from raftkv_client.connections.retry_loop import Call, Exchange, attempts
from raftkv_client.steps.keepalive import Renewer, Renewers
from raftkv_client.steps.leases import Hold, LostFlag, clock, renew
from raftkv_client.steps.operations import Operations
from raftkv_client.transactions import add, delete, get, put
from tests.client.answers import answer
from tests.client.cli.admin_cluster import Cluster

DONE = answer(204)
REFUSED = answer(401, "unauthorized")


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    path = tmp_path / "app.token"
    path.write_text("old")
    return path


@pytest.fixture
def nodes(token_file: Path) -> Nodes:
    return Nodes("http://a:1,http://b:2", None, str(token_file), None)


def begin_write(nodes: Nodes, now: float) -> Any:
    call = Call(Request("PUT", "/v1/kv/a"), lambda _answer: None, timeout=30, is_sequenced=True)
    return attempts(nodes, call, 0.0, lambda: now)


def token_of(exchange: Exchange) -> str:
    return str(re.findall(r"Bearer (\w+)", exchange.data.decode())[0])


def token_of_new_call(nodes: Nodes, now: float) -> str:
    steps = attempts(nodes, Call(Request("GET", "/v1/kv/a"), lambda _answer: None, timeout=30), 0.0, lambda: now)
    return token_of(next(steps))


def test_new_calls_use_a_replaced_token_after_a_second(nodes: Nodes, token_file: Path) -> None:
    """While the file is empty or missing, the last token stays in use."""
    assert token_of_new_call(nodes, 0.0) == "old"
    token_file.write_text("new")
    assert [token_of_new_call(nodes, now) for now in (0.9, 1.0)] == ["old", "new"]
    token_file.write_text("")
    assert token_of_new_call(nodes, 2.0) == "new"
    token_file.unlink()
    assert token_of_new_call(nodes, 3.0) == "new"


def test_retries_keep_the_first_token_until_it_is_refused(nodes: Nodes, token_file: Path) -> None:
    """The store would not recognise the idempotency key under another user, and apply the write twice."""
    write = begin_write(nodes, 0.0)
    assert token_of(next(write)) == "old"
    token_file.write_text("new")
    assert token_of_new_call(nodes, 5.0) == "new"
    assert token_of(write.throw(ConnectionResetError())) == "old"
    assert token_of(write.send(REFUSED)) == "new"


def test_abandoned_write_is_fenced_off_with_its_own_token(nodes: Nodes, token_file: Path) -> None:
    """The write that follows uses the new token."""
    abandoned = begin_write(nodes, 0.0)
    next(abandoned)
    abandoned.close()
    token_file.write_text("new")
    assert token_of_new_call(nodes, 5.0) == "new"
    write = begin_write(nodes, 5.0)
    assert [token_of(next(write)), token_of(write.send(DONE))] == ["old", "new"]


def test_exchanged_token_stays_while_the_file_is_unchanged(nodes: Nodes) -> None:
    """Once a node refuses it, the client returns to the file's token."""
    nodes.send_token("exchanged")
    write = begin_write(nodes, 5.0)
    assert [token_of(next(write)), token_of(write.send(REFUSED))] == ["exchanged", "old"]


def test_named_pipe_is_read_only_once(tmp_path: Path) -> None:
    """A second read would wait for a writer for ever."""
    os.mkfifo(pipe := tmp_path / "pipe")
    threading.Thread(target=pipe.write_text, args=("piped",)).start()
    assert token_of_new_call(Nodes("http://a:1", None, str(pipe), None), 5.0) == "piped"


def test_relative_path_names_the_same_file_after_a_change_of_directory(
    token_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new directory has a token file of the same name."""
    monkeypatch.chdir(token_file.parent)
    nodes = Nodes("http://a:1", None, token_file.name, None)
    Path("other").mkdir()
    monkeypatch.chdir("other")
    Path(token_file.name).write_text("other")
    assert token_of_new_call(nodes, 5.0) == "old"


def test_path_that_leaves_a_linked_directory_keeps_naming_the_same_file(token_file: Path) -> None:
    """After a link, `..` leads to the parent of the link's target, and not to the link's own directory."""
    release = token_file.with_name("releases") / "7"
    release.mkdir(parents=True)
    release.with_name(token_file.name).write_text("shared")
    link = token_file.with_name("current")
    link.symlink_to(release)
    nodes = Nodes("http://a:1", None, str(link / ".." / token_file.name), None)
    assert token_of_new_call(nodes, 5.0) == "shared"


@pytest.fixture
def db(serve: Any, tmp_path: Path, token_file: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of the user `old`. Like the user `new`, it belongs to the team `shop`."""
    monkeypatch.setattr(nodes_module, "TOKEN_CHECK_INTERVAL_S", 0.0)
    (tmp_path / "boss").write_text("boss")
    cluster = Cluster(serve(token_file=str(tmp_path / "boss")), tmp_path)
    cluster.add("old", "--team", "shop", "--write", "old/*")
    cluster.add("new", "--team", "shop")
    cluster.add("reader", "--read", "shop/*")
    shutil.copy(cluster.folder / "old", token_file)
    with Client(cluster.url, token_file=str(token_file)) as client:
        yield client


def test_held_lease_and_lock_keep_their_user(db: Client, token_file: Path) -> None:
    """They are used, renewed and released as the old user, beside a lease of the new user with the same TTL."""
    db.put("shop/a", "1")
    with db.lock("shop/lock", ttl=600) as lock, db.lease(600) as lease:
        db.put("shop/old", "1", lease=lease)
        shutil.copy(token_file.with_name("new"), token_file)
        with db.lease(600) as new_lease:
            db.put("shop/new", "1", lease=new_lease)
            assert db.get("shop/new").writer == "new"
            db.put("shop/b", "1", lease=lease)
            assert db.get("shop/b").writer == "old"
            assert db.keep_alive(lease)
        assert not lock.lost

    assert [entry.key for entry in db.range("shop/")] == ["shop/a"]
    assert not db.lock("shop/lock").locked()


def test_only_a_held_lease_makes_a_call_fall_back_on_the_old_token(db: Client, token_file: Path) -> None:
    """The old user's permissions on keys are gone, and a third user's lease stays forbidden."""
    url = str(db._operations.nodes)
    with Client(url, token="boss") as boss, boss.lease(600) as foreign_lease, db.lease(600) as own_lease:
        boss.put("bank/a", "1", lease=foreign_lease)
        shutil.copy(token_file.with_name("new"), token_file)
        for key, lease in (("shop/a", foreign_lease), ("old/a", None), ("old/a", own_lease)):
            with pytest.raises(Forbidden):
                db.put(key, "1", lease=lease)


def test_former_admin_cannot_use_another_users_lease(db: Client, token_file: Path) -> None:
    """The admin's token stays in use only for the lease that the client took with it."""
    moved_file = token_file.with_name("moved.token")
    moved_file.write_text("boss")
    with Client(str(db._operations.nodes), token_file=str(moved_file)) as moved, moved.lease(600):
        shutil.copy(token_file.with_name("new"), moved_file)
        with db.lease(600) as foreign_lease:
            with pytest.raises(Forbidden):
                moved.put("shop/a", "1", lease=foreign_lease)
            with pytest.raises(Forbidden):
                moved.keep_alive(foreign_lease)


def test_held_lease_does_not_open_another_users_lease_to_a_former_admin(db: Client, token_file: Path) -> None:
    """The request also uses the held lease, or has its id in a value or in the key of a lock's fence."""
    moved_file = token_file.with_name("moved.token")
    moved_file.write_text("boss")
    moved = Client(str(db._operations.nodes), token_file=str(moved_file))
    with moved, moved.lease(600) as own_lease, moved.lock("shop/lock") as held, db.lease(600) as foreign_lease:
        shutil.copy(token_file.with_name("new"), moved_file)
        with_own_lease = put("shop/a", "1", lease=own_lease)
        with_foreign_lease = put("shop/b", "1", lease=foreign_lease)
        with pytest.raises(Forbidden):
            moved.txn([held.fence], [with_foreign_lease])
        with pytest.raises(Forbidden):
            moved.txn(then=[with_own_lease, with_foreign_lease])
        with pytest.raises(Forbidden):
            moved.put("shop/b", own_lease.lease, lease=foreign_lease)

        assert moved.txn([held.fence], [with_own_lease])
        assert moved.keep_alive(own_lease)


@pytest.mark.parametrize("branch", ["then", "otherwise"])
def test_held_lease_does_not_let_other_writes_use_a_former_admins_token(
    db: Client, token_file: Path, branch: str
) -> None:
    """They would be recorded as the admin's, and a key with a TTL would escape the new user's limit on leases."""
    shutil.copy(token_file.with_name("boss"), token_file)
    with db.lease(600) as lease:
        shutil.copy(token_file.with_name("new"), token_file)
        for other_write in (put("shop/b", "1", ttl=600), put("shop/b", "1"), add("shop/b"), delete("shop/b")):
            branches: dict[str, Any] = {"then": [put("shop/a", "1", lease=lease)], "otherwise": []}
            branches[branch].append(other_write)
            with pytest.raises(Forbidden):
                db.txn(**branches)
        assert not db.get("shop/a")


def test_held_lease_does_not_open_forbidden_keys_to_a_former_admin(db: Client, token_file: Path) -> None:
    """Batches and reads beside a leased put work on the keys that the new user may use."""
    shutil.copy(token_file.with_name("boss"), token_file)
    with db.lease(600) as lease:
        shutil.copy(token_file.with_name("new"), token_file)
        leased_put = put("shop/a", "1", lease=lease)
        for forbidden in (get("bank/a"), put("bank/a", "1", lease=lease)):
            with pytest.raises(Forbidden):
                db.txn(then=[leased_put, forbidden])

        assert db.txn(then=[leased_put, get("shop/a")])
        db.put_many({"shop/b": "1", "shop/c": "1"}, lease=lease)
        assert [entry.lease for entry in db.range("shop/")] == [lease.lease] * 3


def test_held_lease_can_be_renewed_after_a_move_to_a_user_without_write_permission(
    db: Client, token_file: Path
) -> None:
    """The store refuses every renewal of such a user, before it checks who owns the lease."""
    with db.lease(600) as lease:
        shutil.copy(token_file.with_name("reader"), token_file)
        assert db.keep_alive(lease)


def test_write_that_may_still_be_applied_does_not_change_its_user(nodes: Nodes, token_file: Path) -> None:
    """The store would not recognise the first attempt under the lease's owner, and could apply both."""
    nodes.held_leases["1"] = nodes.credential
    token_file.write_text("new")
    write = Operations(nodes, 30.0).put("a", "1", lease="1")
    next(write)
    write.throw(ConnectionResetError())
    with pytest.raises(OutcomeUnknown):
        write.send(answer(403, "forbidden", right="lease"))


def test_lease_of_an_earlier_token_is_usable_behind_the_fence_of_another(db: Client, token_file: Path) -> None:
    """The call falls back on the lease's token, and not on that of the lock, which belongs to a third user."""
    with db.lock("shop/lock") as held:
        shutil.copy(token_file.with_name("boss"), token_file)
        with db.lease(600) as lease:
            shutil.copy(token_file.with_name("new"), token_file)
            assert db.txn([held.fence], [put("shop/a", "1", lease=lease)])


def test_held_lease_stays_usable_after_several_replacements(db: Client, token_file: Path) -> None:
    """The client forgets the lease's token once it has released the lease."""
    with db.lease(600) as lease:
        for user in ("boss", "new"):
            shutil.copy(token_file.with_name(user), token_file)
            db.put("shop/a", "1")
        assert db.txn(then=[put("shop/b", "1", lease=lease)])
        assert db.get("shop/b").writer == "old"
    assert not db._operations.nodes.held_leases


def test_leases_of_two_tokens_are_renewed_apart(nodes: Nodes, token_file: Path) -> None:
    """Each renewal carries the token that took the lease, although the leases have the same TTL."""
    operations = Operations(nodes, 30.0)
    renewers = Renewers(operations, lambda _renewer: lambda: None)

    def take(lease: str) -> Renewer:
        hold = Hold(operations, ttl=600).copy_for(None)
        hold.lease = lease
        hold.until = clock() + hold.ttl
        return renewers.keep("home", hold, LostFlag(hold, threading.Event()))

    first = take("1")
    token_file.write_text("new")
    assert token_of_new_call(nodes, clock() + 60) == "new"
    second = take("2")
    assert [token_of(next(renew(operations, renewer.holds))) for renewer in (first, second)] == ["old", "new"]

"""The fixtures with a project's plugins, with limited users, and with time that passes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv_client import Client, Forbidden, InvalidRequest
from raftkv_client.transactions import put, unchanged
from raftkv_testing import local_cluster
from raftkv_testing.deployment import DEADLINE_S, wait_for
from raftkv_testing.local_cluster import LocalCluster

pytestmark = pytest.mark.long

WITH_USERS = {"transport.http.access": "names"}
PLUGIN = """
from raftkv_core import WriteCheck, WriteCheckPlugin, hookimpl

class Ports(WriteCheck):
    prefixes = (b"ports/",)

    async def check(self, _caller, _key, value):
        return "" if value.isdigit() else "a port must be a number"

    async def check_delete(self, *_arguments):
        return "ports stay"

@hookimpl
def raftkv_register_write_check(register):
    register(WriteCheckPlugin("ports", load="ports:Ports"))
"""


@pytest.fixture(scope="module")
def plugin_file(tmp_path_factory):
    file = tmp_path_factory.mktemp("project") / "ports.py"
    file.write_text(PLUGIN)
    return file


class TestWithAPlugin:
    @pytest.fixture
    def raftkv_options(self, plugin_file):
        return {"plugins.files": [plugin_file], "write_check.use": ["ports"]}

    @pytest.mark.parametrize("_time", ["first", "second"])
    def test_store_runs_the_projects_check_and_is_empty_for_each_test(self, raftkv, _time):
        """The check refuses the deletes of the cleanup too."""
        assert raftkv.client.count() == 0
        raftkv.client.put("ports/web", "443")
        with pytest.raises(InvalidRequest, match="a port must be a number"):
            Client().put("ports/web", "https")


@pytest.mark.parametrize("raftkv_options", [WITH_USERS])
@pytest.mark.parametrize("prefix", ["first/", "second/"])
def test_limited_client_has_only_the_permissions_of_this_test(raftkv, prefix):
    """Counts and conditions on ranges need them too. A client without a token is an admin."""
    user = raftkv.client_for("tenant", write=[f"{prefix}*"], read=["shared/*"])
    since = Client().put("shared/a", "1")
    assert user.txn([unchanged("shared/", since=since)], [put(f"{prefix}a", "1")])
    with pytest.raises(Forbidden, match="needs the log"):
        raftkv.client_for(read=["shared/*"]).txn([unchanged("shared/", since=since)])
    other = "second/" if prefix == "first/" else "first/"
    for forbidden in (
        lambda: user.put(f"{other}a", "1"),
        lambda: user.count(other),
        lambda: user.txn([unchanged(other, since=since)]),
    ):
        with pytest.raises(Forbidden):
            forbidden()


def test_limited_client_of_an_open_store_names_the_option(raftkv):
    with pytest.raises(RuntimeError, match=r"transport\.http\.access"):
        raftkv.client_for(read=["a"])


@pytest.mark.parametrize("fixture", ["raftkv", "raftkv_cluster"])
def test_advance_expires_what_nobody_renews(request, fixture):
    """Times add up, a key ends exactly with its TTL, and a lock that this process holds stays."""
    store = request.getfixturevalue(fixture)
    db = store.client
    db.put("hour", "", ttl=3_600)
    db.put("month", "", ttl=30 * 86_400)
    with db.lock("job") as lock:
        store.advance(3_000)
        assert 0 < db.ttl("hour") <= 607
        store.advance(600)
        assert db.get("hour") is None
        store.advance(29 * 86_400)
        assert db.get("month") is not None
        store.advance(86_400)
        assert db.get("month") is None
        assert db.txn([lock.fence])


def test_waiter_gets_the_lock_of_a_holder_that_no_longer_renews_it(raftkv):
    db = raftkv.client
    with db.lock("job", ttl=3_600) as abandoned:
        abandoned.keep_taken()
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(db.locked("job", wait=DEADLINE_S)(lambda: "acquired"))
        wait_for(lambda: db.line("job").waiting, "the waiter")
        raftkv.advance(3_600)
        assert waiter.result() == "acquired"


def test_options_users_and_time_work_without_linux(monkeypatch):
    """There, the node runs in a single process."""
    monkeypatch.setattr(local_cluster, "IS_LINUX", False)
    with LocalCluster(options=WITH_USERS) as store:
        user = store.client_for(write=["a"])
        user.put("a", "1", ttl=600)
        store.advance(600)
        assert user.get("a") is None
        with pytest.raises(Forbidden):
            user.put("b", "1")

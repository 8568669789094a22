"""The guide's Consul transport serves the real py-consul, on three nodes with TLS and users."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

from raftkv_testing.ports import free_ports
from raftkv_testing.waiting import wait_for
from tests.support.certificates import Authority
from tests.support.cluster import PATIENT, Nodes, form_cluster, start_all
from tests.support.commands import raftkv
from tests.support.options import section, set_options
from tools.docs.check import ROOT

pytestmark = pytest.mark.long

SESSION = {"ttl": 600, "behavior": "delete", "lock_delay": 0}


@pytest.fixture(scope="module")
def consul():
    """The client library, which the gate's environment lacks."""
    import consul

    return consul


@pytest.fixture(scope="module")
def connect(consul, tmp_path_factory):
    """`connect(user, number)` returns a client of one node. The users `red` and `blue` own their prefixes."""
    folder = tmp_path_factory.mktemp("consul")
    certificate, key, authority = Authority().issue(folder).values()
    (plugin := folder / "with_consul.py").write_text("from raftkv_transport_consul import raftkv_register_transport")
    options = {**PATIENT, "plugins.files": [str(plugin)], "transport.use": ["http", "consul"]}
    options |= section("transport.http", access="names")
    options |= section("transport.consul", access="names", workers=1, tls_cert_file=certificate, tls_key_file=key)
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("PYTHONPATH", str(ROOT / "docs/examples/raftkv-transport-consul"))
        nodes, ports = stack.enter_context(closing(Nodes(folder, "pysyncobj"))).make("a", "b", "c"), free_ports(3)
        form_cluster(*nodes, options=options)
        for node, port in zip(nodes, ports, strict=True):
            set_options(node, {"transport.consul.bind": f"127.0.0.1:{port}"})
        start_all(*nodes)
        tokens = {"stranger": None, "guesser": "wrong"}
        for user in ("blue", "red"):
            printed = raftkv("token", "add", user, "--team", user, "--config", nodes[0].config).stdout
            tokens[user] = re.search(r"rkv_\S+", printed)[0]

        def connect(user, number=0, scheme="https"):
            client = consul.Consul("127.0.0.1", ports[number], tokens[user], scheme, verify=authority)
            stack.enter_context(client.http.session).trust_env = False
            return client

        def all_serve():
            with suppress(OSError, consul.ConsulException):
                return all(connect("red", number).kv.put("red/first", "1") for number in range(3))

        wait_for(all_serve, "Consul's API on each node")
        yield connect
        assert not [node.output() for node in nodes if re.search("Traceback|enforces_security", node.output())]


def test_keys_support_cas_and_recurse(connect):
    """A write at one node is read at another."""
    one, two = connect("red").kv, connect("red", 1).kv
    assert [one.put("red/kv/a", "1", cas=0), one.put("red/kv/a", "2", cas=0)] == [True, False]
    index = two.get("red/kv/a")[1]["ModifyIndex"]
    assert [one.put("red/kv/a", "3", cas=index), one.delete("red/kv/a", cas=index)] == [True, False]
    assert one.put("red/kv/ü b", b"\xff")
    assert [entry["Value"] for entry in two.get("red/kv/", recurse=True)[1]] == [b"3", b"\xff"]
    assert two.get("red/kv/", keys=True)[1] == ["red/kv/a", "red/kv/ü b"]
    assert one.delete("red/kv/", recurse=True)
    assert two.get("red/kv/", recurse=True)[1] is None


def test_blocking_query_returns_at_a_change_or_its_timeout(connect):
    """Changes of other keys do not end it."""
    reader, writer = connect("red", 2).kv, connect("red").kv
    index, _entry = reader.get("red/watched")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(reader.get, "red/watched", index=index, wait="2m")
        writer.put("red/other", "1")
        assert writer.get("red/watched", index=index, wait="300ms")[1] is None
        writer.put("red/watched", "new")
        assert waiting.result()[1]["Value"] == b"new"


def test_lock_belongs_to_one_session(connect, consul):
    """A plain put keeps the lock; a release or the end of the session frees it."""
    client = connect("red")
    kv, first, second = client.kv, client.session.create(**SESSION), client.session.create(**SESSION)
    assert [kv.put("red/lock", "", acquire=each) for each in (first, second, first)] == [True, False, True]
    assert kv.put("red/lock", "data")
    assert kv.get("red/lock")[1]["Session"] == first
    assert [kv.put("red/lock", "", release=each) for each in (second, first)] == [False, True]
    assert kv.put("red/lock", "", acquire=second)
    with pytest.raises(consul.ConsulException):
        connect("blue").session.destroy(second)
    assert client.session.renew(second)["TTL"] == "600s"
    assert client.session.destroy(second)
    assert kv.get("red/lock")[1] is None
    with pytest.raises(consul.NotFound):
        client.session.renew(second)


@pytest.mark.parametrize("user", ["stranger", "guesser", "blue"])
def test_unauthorized_callers_are_refused(connect, consul, user):
    """They can neither read, list, watch, write nor delete the keys of `red`."""
    kv = connect(user).kv
    for request in (
        lambda: kv.get("red/first"),
        lambda: kv.get("red/", recurse=True),
        lambda: kv.get("red/first", index=1, wait="1s"),
        lambda: kv.put("red/first", "lost"),
        lambda: kv.delete("", recurse=True),
    ):
        with pytest.raises(consul.ACLPermissionDenied):
            request()


def test_plain_http_request_is_refused_even_with_a_valid_token(connect):
    """A valid token does not help."""
    with pytest.raises(OSError, match="Connection aborted"):
        connect("red", scheme="http").kv.get("red/first")


def test_unimplemented_options_are_refused(connect, consul):
    """That includes the defaults of Consul's sessions, which a lease cannot provide."""
    client = connect("red")
    for request in (
        lambda: client.kv.put("red/a", "1", flags=1),
        lambda: client.kv.get("red/", keys=True, separator="/"),
        lambda: client.kv.delete("red/", recurse=True, cas=1),
        lambda: client.session.create(ttl=10),
        lambda: client.session.create(checks=["web"], **SESSION),
        client.session.list,
    ):
        with pytest.raises(consul.ConsulException, match="400 InvalidRequest"):
            request()

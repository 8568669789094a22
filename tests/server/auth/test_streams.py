"""Transports that build on `StreamTransport` admit names only as far as they can limit them."""

import asyncio

import pytest

from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_server.frontend import ServingSettings, StreamTransport
from raftkv_testing.ports import free_ports


class Settings(ServingSettings):
    transport = "lines"


class Unaware(StreamTransport):
    """Answers `TOKEN KEY` from the whole store, like a transport that was written before names."""

    async def read(self, client):
        return client, *(await client.readuntil()).split()

    def token(self, request):
        return request[1]

    async def answer(self, request):
        store = request[0].store if self.limits_callers else self.store
        return (await store.get(request[2]))[0].value + b"\n"

    def failure(self, error):
        return error.code.encode() + b"\n"


class Aware(Unaware):
    limits_callers = True


@pytest.mark.parametrize(("kind", "own"), [(Unaware, b"forbidden\n"), (Aware, b"1\n")])
async def test_transport_without_per_user_permissions_admits_only_admins(teams, kind, own):
    """With either kind of transport, a name cannot read another name's key."""
    teams.store.set_up(**{"red/a": b"1", "blue/a": b"2"})
    await teams.add("boss", admin=True)
    (port,) = free_ports(1)
    transport = kind(teams.store, Settings(bind=f"127.0.0.1:{port}", access="names"))
    await transport.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    answers = []
    for name, key in (("red", b"red/a"), ("red", b"blue/a"), ("boss", b"blue/a"), ("nobody", b"red/a")):
        writer.write(b"%s %s\n" % (teams.tokens.get(name, b"wrong"), key))
        answers.append(await reader.readline())
    writer.close()
    await transport.stop(1.0)
    assert answers == [own, b"forbidden\n", b"2\n", b"unauthorized\n"]


def test_user_access_setting_is_rejected_if_the_transport_lacks_user_support():
    """The transport would treat an empty list of tokens as open access, so its settings raise an error."""
    with pytest.raises(ConfigError, match="lines does not support users"):
        Settings(bind="127.0.0.1:1", access="names").tokens()


def test_unauthenticated_transport_beside_an_authenticated_one_is_refused():
    """A configuration is refused if one transport requires names and another is open."""
    options = {"transport.use": ["http", "etcd"], "transport.http.access": "names"}
    with pytest.raises(ConfigError, match=r"transport\.etcd gives every client admin access"):
        load_config(None, environ={}, options=options, registry=Registry.discover())
    load_config(None, environ={}, options={**options, "transport.etcd.access": "names"}, registry=Registry.discover())

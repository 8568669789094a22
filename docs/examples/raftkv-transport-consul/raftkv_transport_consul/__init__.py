"""Registers the transport. Every command imports this module, so aiohttp is imported only by `server`."""

from raftkv_core import Register, hookimpl
from raftkv_server.frontend import ServingSettings, in_workers


class ConsulSettings(ServingSettings):
    transport = "consul"
    bind: str = "127.0.0.1:8500"


CONSUL = in_workers(ConsulSettings, load="raftkv_transport_consul.server:ConsulTransport")


@hookimpl
def raftkv_register_transport(register: Register) -> None:
    register(CONSUL)

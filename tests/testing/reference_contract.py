"""The transport contract, set up for the reference transport."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, get_args

from raftkv_core.addresses import Address
from raftkv_testing.transport import Client, TransportClaim, TransportContract
from tests.testing.reference_transport import IN_PROCESS, ReferenceClient


class ReferenceContract(TransportContract):
    plugin = IN_PROCESS
    settings: ClassVar[Mapping[str, Any]] = {"bind": "127.0.0.1:{port}", "workers": 2, "graceful_timeout_s": 1.0}
    claims = frozenset(get_args(TransportClaim))

    def connect(self, address: Address, *, credential: bool) -> Client:
        return ReferenceClient(address, "secret" if credential else "")

    def connect_with_token(self, address: Address, token: str) -> Client:
        return ReferenceClient(address, token)

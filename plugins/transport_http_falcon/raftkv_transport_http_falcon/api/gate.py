"""Access control of a listener: tokens, the Host header, and requests that browsers send for other sites.

    gate.check(fields, changes=True)      # raises Problem 401, 403 or 421

- If the listener has tokens, every request except health checks needs one (`Authorization: Bearer …`).
- Changes that a browser sends for another site (Origin, Sec-Fetch-Site) are refused: a web page must not be able to
  write to a store on its visitor's machine.
- On a loopback listener without tokens, Host must be an address or a known name. Otherwise, a web page could read
  the store by pointing its own name at 127.0.0.1 (DNS rebinding).
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from raftkv_core.addresses import Address
from raftkv_core.serving.tokens import UNKNOWN_TOKEN, TokenFile
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["Gate"]

_HOSTS_REMEMBERED: Final = 1_000


class Gate:
    """The access rules of one listener."""

    def __init__(self, bind: str, *, token_file: str = "", hosts: Collection[str] = ()) -> None:
        """`hosts`: names allowed in Host, in addition to addresses, `localhost` and this machine's name."""
        self._tokens = TokenFile(Path(token_file)) if token_file else None
        address = Address.parse(bind)
        self._checks_host = self._tokens is None and address.is_loopback
        self._names = {name.lower() for name in (*hosts, address.host, socket.gethostname(), "localhost")}
        self._good_hosts: set[bytes] = set()

    @property
    def asks_for_token(self) -> bool:
        return self._tokens is not None

    def check(self, fields: Mapping[bytes, bytes], *, changes: bool = False, is_open: bool = False) -> None:
        """Raise Problem 401, 403 or 421 if the request is not allowed.

        changes: the request may change something.
        is_open: the route needs no token.
        """
        if self._checks_host:
            host = fields.get(b"host", b"")
            if host not in self._good_hosts:
                self._check_host(host)
        if changes and (b"origin" in fields or b"sec-fetch-site" in fields):
            self._check_site(fields)
        if self._tokens is not None and not is_open:
            self._check_token(self._tokens, fields)

    def _check_host(self, host: bytes) -> None:
        name = _host_name(host.decode("latin-1").strip(" \t"))
        if name and not (_is_address(name) or name in self._names or name.endswith(".localhost")):
            raise Problem(
                421,
                "unknown_host",
                f"this listener does not serve the name {name!r}; use its address, or add the name to hosts",
            )
        if len(self._good_hosts) < _HOSTS_REMEMBERED:
            self._good_hosts.add(host)

    def _check_site(self, fields: Mapping[bytes, bytes]) -> None:
        site = fields.get(b"sec-fetch-site", b"same-origin")
        origin = fields.get(b"origin")
        authority = None if origin is None else origin.rpartition(b"://")[2].strip(b" \t").lower()
        host = fields.get(b"host", b"").strip(b" \t").lower()
        if site.strip(b" \t") not in (b"same-origin", b"none") or authority not in (None, host):
            raise Problem(403, "cross_origin", "requests from web pages of other origins cannot change anything")

    def _check_token(self, tokens: TokenFile, fields: Mapping[bytes, bytes]) -> None:
        scheme, _, token = fields.get(b"authorization", b"").partition(b" ")
        is_bearer = scheme.lower() == b"bearer"
        if not is_bearer or not tokens.allows(token.strip()):
            why = UNKNOWN_TOKEN if is_bearer else "this listener requires a token: Authorization: Bearer TOKEN"
            raise Problem(401, "unauthorized", why, headers={"www-authenticate": "Bearer"})


def _host_name(host: str) -> str:
    """The name in a Host header, without port and brackets, in lower case."""
    if host.startswith("["):
        return host[1:].partition("]")[0].lower()
    name, colon, port = host.rpartition(":")
    return (name if colon and port.isdecimal() else host).rstrip(".").lower()


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True

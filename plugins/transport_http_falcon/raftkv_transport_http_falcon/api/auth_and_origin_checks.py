"""Access control of a listener: credentials, the Host header, and requests that browsers send for other sites.

    store = access_control.admit(fields, scope, "write", changes=True)      # limited to the caller's permissions

- If the listener has a token file or `access = "names"`, every request except health checks needs a token
  (`Authorization: Bearer …`) or a client certificate whose subject belongs to a user.
- Changes that a browser sends for another site (Origin, Sec-Fetch-Site) are refused: a web page must not be able to
  write to a store on its visitor's machine. A browser may change nothing with GET, which can lack both headers.
- On a listener without tokens, Host must be an address or a known name. Otherwise, a web page could read the store
  by pointing its own name at 127.0.0.1 (DNS rebinding). Beyond loopback, only the option `hosts` can say which names
  are known, so the check needs that option.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Collection, Mapping
from typing import Final

from raftkv_core.addresses import Address
from raftkv_server.auth import Authenticator, LimitedStore, Unauthorized
from raftkv_transport_http_falcon.api.route_decorators import Right
from raftkv_transport_http_falcon.connections.exchange import ADDRESS, CONNECTION, SUBJECT, Scope
from raftkv_transport_http_falcon.connections.request_log import USER
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["AccessControl"]

_CACHED_HOSTS_MAX: Final = 1_000
_BROWSER_ENGINE: Final = re.compile(rb"Gecko|MSIE")
"""Occurs in the User-Agent of every browser, mostly as `like Gecko`. `Mozilla/` would match PowerShell too."""


class AccessControl:
    """Authenticates and authorizes the requests of one HTTP listener."""

    def __init__(
        self, bind: str, authenticator: Authenticator, *, hosts: Collection[str] = (), advertise: str = ""
    ) -> None:
        """Set up access control for the listener at the address `bind`.

        `hosts` are names allowed in the Host header, in addition to addresses, `localhost`, this machine's name
        and the name in `advertise`, the node's address for clients.
        """
        self._authenticator = authenticator
        self._anonymous_store = authenticator.enter() if authenticator.is_open else None
        address = Address.parse(bind)
        self._checks_host = authenticator.is_open and (address.is_loopback or bool(hosts))
        own_names = (address.host, _host_name(advertise), socket.gethostname(), "localhost")
        self._hosts = {name.lower() for name in (*hosts, *own_names)}
        self._accepted_hosts: set[bytes] = set()

    def admit(self, fields: Mapping[bytes, bytes], scope: Scope, right: Right, changes: bool) -> LimitedStore | None:
        """Authenticate a request by its header `fields`, and return a store restricted to the caller's permissions.

        `right` is the permission that the route requires; an "open" route needs no credential, and may get None.
        `changes` is whether the request may modify state. Raises Problem 403 or 421, Unauthorized, Forbidden, or
        Unavailable if the node cannot verify that its user list is up to date.
        """
        if self._checks_host:
            # A web page could otherwise reach a loopback listener through DNS rebinding.
            host = fields.get(b"host", b"")
            if host not in self._accepted_hosts:
                self._check_host(host)
        if changes:
            if b"origin" in fields or b"sec-fetch-site" in fields:
                self._reject_cross_origin(fields)
            if scope["method"] == "GET" and _is_from_browser(fields):
                # A browser sends neither header for an image or a link at an address such as [::ffff:127.0.0.1].
                raise Problem(403, "cross_origin", "a browser may not change anything with GET; use POST")

        if self._anonymous_store is not None:
            # This listener has no authentication, so usage is attributed to the client's address.
            return self._anonymous_store.at(scope[ADDRESS])
        if right == "open":
            return None

        header = fields.get(b"authorization", b"")
        token = header[7:].strip() if header[:7].lower() == b"bearer " else b""
        if token:
            store = self._authenticator.enter(token, "", scope[ADDRESS])
        else:
            # An unusable Authorization header must not fall back on the client certificate.
            certificate_subject = "" if b"authorization" in fields else scope[SUBJECT]
            store = self._authenticate_without_token(certificate_subject, scope[ADDRESS])

        scope[USER] = store.name
        scope[CONNECTION].set_share(store.share)
        if store.is_limited:
            store.begin_request()
        # The store itself checks read and write permissions, key by key.
        if right in ("admin", "metrics", "backup"):
            store.require(right)
        return store

    def check_browser(self, fields: Mapping[bytes, bytes], scope: Scope, *, changes: bool) -> None:
        """Check only Host and Origin. Raises Problem 403 or 421."""
        self.admit(fields, scope, "open", changes)

    def _authenticate_without_token(self, subject: str, address: str) -> LimitedStore:
        try:
            return self._authenticator.enter(b"", subject, address)
        except Unauthorized as error:
            if subject:
                raise
            raise Unauthorized(f"{error}; send the header Authorization: Bearer TOKEN") from None

    def _check_host(self, host: bytes) -> None:
        """Raise Problem 421 unless the Host header is an address or a known name; cache accepted hosts."""
        name = _host_name(host.decode("latin-1").strip(" \t"))
        if name and not (_is_address(name) or name in self._hosts or name.endswith(".localhost")):
            raise Problem(
                421,
                "unknown_host",
                f"this listener does not serve the host {name!r}; use its address, or add the name to the setting "
                "`hosts`",
            )
        if len(self._accepted_hosts) < _CACHED_HOSTS_MAX:
            self._accepted_hosts.add(host)

    def _reject_cross_origin(self, fields: Mapping[bytes, bytes]) -> None:
        """Raise Problem 403 if Sec-Fetch-Site or Origin shows that another site made the request."""
        site = fields.get(b"sec-fetch-site", b"same-origin")
        origin = fields.get(b"origin")
        authority = None if origin is None else origin.rpartition(b"://")[2].strip(b" \t").lower()
        host = fields.get(b"host", b"").strip(b" \t").lower()
        if site.strip(b" \t") not in (b"same-origin", b"none") or authority not in (None, host):
            raise Problem(403, "cross_origin", "cross-origin browser requests may not write")


def _is_from_browser(fields: Mapping[bytes, bytes]) -> bool:
    return b"sec-fetch-site" in fields or bool(_BROWSER_ENGINE.search(fields.get(b"user-agent", b"")))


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

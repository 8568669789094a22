"""The nodes of a cluster: their addresses, credentials and TLS settings."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from raftkv_client.connections.address_failover import MoveBudget, Route, Routes
from raftkv_client.connections.credential import Credential
from raftkv_client.connections.hedging import OpenConnection, Overdue, Repeat, RepeatBudget
from raftkv_client.connections.http_codec import NotSent, Response
from raftkv_client.connections.idempotency import SequenceNumbers
from raftkv_client.connections.local import LocalStore, is_local
from raftkv_client.connections.request_log import OUTAGE_MIN_S, REMINDER_S, OutageLog, log_change_of_node
from raftkv_client.connections.tls import CERTIFICATE_FILE, TlsFiles
from raftkv_client.system import clock
from raftkv_client.text_files import NotText, decode_text

__all__ = [
    "CERTIFICATE_FILE",
    "DEFAULT_URL",
    "NO_RIVALS",
    "Node",
    "Nodes",
    "Overtaken",
    "Rivals",
    "mask_passwords",
    "split_urls",
]

DEFAULT_URL: Final = "http://127.0.0.1:8080"
TOKEN_CHECK_INTERVAL_S: Final = 1.0
_INVALID_PORT: Final = 0
_REFUSED_EPOCHS_MAX: Final = 8
_RECONNECTS: Final = 4
"""How often to reconnect to leave an impaired member behind one address, where a load balancer may choose it
again.
"""
_USERINFO: Final = r"""(?x)
    ( (?:^|,|://) [^:/@,\[]* : )   # the user
    (?! // | \d+/*\s*, )           # that colon is not part of a scheme, or of a port in a list
    (?: (?!://) [^@] )* @          # the password, which may have unescaped commas and slashes
    (?: [^,]* @ )?                 # its rest, if it has an @
"""
_NODE_ADDRESS: Final = r"\w+://.*|[^/\\]+:\d+/*"
"""Matches a URL with a scheme, or `host:port`."""


class Node:
    """One node of a cluster."""

    __slots__ = ("has_answered", "head", "host", "local", "port", "round_trip_s", "routes", "tls", "url")

    def __init__(self, url: str, host: str, port: int, tls: TlsFiles | None, local: LocalStore | None = None) -> None:
        self.url = url
        self.host = host
        self.port = port
        self.tls = tls
        self.local = local
        """Set for `file:` and `memory:`, whose `host` is its address."""
        self.head = ""
        """Header lines for every request to this node, except the access token."""
        self.has_answered = False
        self.round_trip_s = math.inf
        """The shortest time that a connect has taken, which estimates the latency of the idle link."""
        self.routes = Routes()

    def may_want_tls(self, answer: Response) -> bool:
        """Whether a broken connection may mean that the node expects TLS; `speaks_tls` finds out."""
        return not (answer.status or self.tls or self.local or self.has_answered)


class Rivals(NamedTuple):
    """The fallback options of one attempt: other nodes to connect to, and an earlier attempt that may still
    respond.
    """

    nodes: Sequence[Node]
    """The nodes to try too if one does not accept a connection for `after_s`, like a machine without power."""
    after_s: float = 0.25
    silence_s: float = math.inf
    """If no response has begun after this long, the pool raises `Silent`, so that another connection is tried."""
    overdue: Overdue | None = None
    """An earlier attempt that is still open.

    If its response arrives first, the connection pool returns that response.
    """
    resumed: OpenConnection | None = None
    """The open connection from a `Silent` error. The pool then sends nothing, and keeps waiting for its response."""
    may_repeat: Callable[[int, float, float], bool] = lambda _request_bytes, _timeout_s, _left_s: True
    """The pool delays `Silent` until this returns True."""
    on_unsent: Callable[[], None] = lambda: None
    """Called if the attempt is cancelled while it connects."""

    def without(self, node: Node) -> Rivals:
        return Rivals([each for each in self.nodes if each is not node], self.after_s)


NO_RIVALS: Final = Rivals(())


class Overtaken(NotSent):
    """Raised if another node accepted a connection before the intended node. Nothing was sent to either."""

    def __init__(self, winner: Node) -> None:
        super().__init__(f"{winner.url} accepted a connection sooner")
        self.winner = winner


class Nodes:
    """The endpoints and credentials of one cluster. All requests go to the same node until it fails."""

    def __init__(
        self, urls: str | Sequence[str] | None, token: str | None, token_file: str | None, ca_file: str | None
    ) -> None:
        """Parse the nodes' URLs and load the credentials. Parameters that are None come from the environment.

        Raises ValueError for an invalid URL or token, and OSError for an unreadable file.
        """
        url_list = _list_urls(urls)
        self._token = None if token is None else _to_header_value(token)
        self._token_file = None if token else token_file or os.environ.get("RAFTKV_TOKEN_FILE")
        if self._token_file:
            self._token = _to_header_value(_read_token_file(self._token_file))
            self._token_file = _make_absolute(self._token_file)
        self._ca_file = ca_file or os.environ.get("RAFTKV_CA_FILE") or None
        self._tls: TlsFiles | None = None
        self.all = [self._parse_node(mask_passwords(url).strip().rstrip("/")) for url in url_list if url.strip()]
        self._check_node_list()

        self.current = self.all[0]
        self.local = self.current.local
        """The embedded store, if the URL is `file:` or `memory:`."""
        self.rivals = Rivals(self.all)
        self.outage_log = OutageLog(OUTAGE_MIN_S)
        self.release_log = OutageLog()
        self._switch_logged_at: dict[Node, float] = {}
        self._moves = MoveBudget(len(self.all) - 1 or _RECONNECTS)
        self.avoided: dict[Node, float] = {}
        """The nodes that were left as impaired, and when each was last seen unhealthy."""
        self.check_avoided: Callable[[Nodes], None] = lambda _nodes: None
        self.checked_at = -math.inf
        self.repeats = RepeatBudget()
        self.limit_silence = lru_cache(maxsize=16)(partial(_limit_silence, self.repeats))
        self.sequence_numbers = SequenceNumbers()
        self.is_patient = False
        """Whether time spent rate-limited is excluded from the timeout of every call."""
        self.refused_epochs: tuple[str, ...] = ()
        """The ids of the clusters that disaster recovery has replaced."""
        self._update_headers()

        self.credential = Credential(self._token or "")
        """The access token for new calls."""
        self.held_leases: dict[str, Credential | None] = {}
        """The access token that took each of the client's leases and locks, by lease id."""
        self.has_token = bool(self._token)
        # A pipe can be read only once, and reading it again could block.
        is_replaceable = self._token_file and os.path.isfile(self._token_file)  # noqa: PTH113 - pathlib is slow to import
        self.token_check_at = -math.inf if is_replaceable else math.inf
        """Until this time, `choose_credential` returns `credential` without reading the token file."""

    def _check_node_list(self) -> None:
        """Raise ValueError if there is no node, or if an embedded store is combined with other nodes."""
        if not self.all:
            raise ValueError(f"no node URL given; expected one like {DEFAULT_URL}")
        if len(self.all) > 1 and any(node.local for node in self.all):
            raise ValueError(
                f"a file: or memory: URL cannot be combined with others; give only one address, not {self}"
            )

    def __str__(self) -> str:
        return ",".join(node.url for node in self.all)

    @property
    def have_answered(self) -> bool:
        """Whether any node has ever responded. Until then the URL may be wrong, so calls limit their retries."""
        return any(node.has_answered for node in self.all)

    @property
    def would_deadlock(self) -> bool:
        """Whether the store is embedded and depends on the calling thread, which therefore must not wait for it."""
        return self.local is not None and self.local.needs_this_thread()

    def leave(self, node: Node, to: Node | None = None, reason: str = "unreachable") -> None:
        """Switch to another node, by default the next, unless another thread has already done so."""
        if self.current is node:
            self.current = to or self.all[(self.all.index(node) + 1) % len(self.all)]
            is_log_due = clock() - self._switch_logged_at.get(node, -math.inf) >= REMINDER_S
            if self.current is not node and is_log_due and not self.outage_log.is_failing:
                self._switch_logged_at[node] = clock()
                log_change_of_node(node.url, self.current.url, reason)

    def leave_impaired(self, node: Node, route: Route, now: float) -> None:
        """Switch away from a node that reports itself as impaired (slow or partly unreachable).

        Does nothing if the client has already left the node, or has switched too often.
        """
        is_in_use = node is self.current and not node.local and node.routes.is_current(route)
        if is_in_use and self._moves.take(now):
            node.routes.retire(route)
            self.leave(node, reason="impaired")
            if node is not self.all[-1]:
                self.avoided[node] = self.checked_at = now

    def choose_credential(self, now: float) -> Credential:
        """Return the access token for a new call or lease, after checking the token file if that is due."""
        if now >= self.token_check_at:
            self.token_check_at = now + TOKEN_CHECK_INTERVAL_S
            if self._reload_token():
                self.send_token(self._token or "")
        return self.credential

    def replace_refused_token(self, credential: Credential, refused_head: str) -> bool:
        """Give `credential` the newest token, and return whether that differs from the refused one.

        Another call may have done so while the refused request was in flight.
        """
        if credential.head != refused_head:
            return True

        # A refused token from an exchange gives way to that of the file, even if the file has not changed.
        if self._reload_token() or credential.head == self.credential.head:
            self.send_token(self._token or "")
        credential.head = self.credential.head
        return credential.head != refused_head

    def find_lease_owner(self, *leases: str | None) -> Credential | None:
        """Return the access token with which this client took all these leases, or None if there is no such token."""
        owners = {self.held_leases.get(lease or "") for lease in leases}
        return owners.pop() if len(owners) == 1 else None

    def _reload_token(self) -> bool:
        """Read the token file, if there is one, and return whether its token has changed."""
        earlier_token = self._token
        if self._token_file:
            # If the file is being replaced or is gone, the last token stays in use.
            with suppress(OSError, ValueError):
                self._token = _to_header_value(_read_token_file(self._token_file))
        return self._token != earlier_token

    def send_token(self, token: str) -> None:
        """Use this bearer token for new calls, until a node rejects it or the token file changes."""
        credential = Credential(token)
        if credential.head != self.credential.head:
            self.credential = credential

    def refuse_epoch(self, epoch: str) -> None:
        """Add a header to later requests that makes nodes of `epoch` reject them, as a recovered cluster has
        replaced theirs.
        """
        if epoch not in self.refused_epochs and epoch.isalnum():
            self.refused_epochs = (*self.refused_epochs[-_REFUSED_EPOCHS_MAX + 1 :], epoch)
            self._update_headers()

    def _update_headers(self) -> None:
        refused = f"raftkv-refused-epochs: {','.join(self.refused_epochs)}\r\n" if self.refused_epochs else ""
        for node in self.all:
            host = "localhost" if node.local else node.url.partition("://")[2].rpartition("@")[2]
            node.head = f"host: {host}\r\n{refused}"

    def _parse_node(self, address: str) -> Node:
        """Parse one address: a URL, `host:port`, or `file:` or `memory:` for an embedded store. Raises ValueError."""
        if is_local(address):
            embedded_store = LocalStore(address)
            return Node(address, host=embedded_store.address, port=0, tls=None, local=embedded_store)

        url = address
        has_scheme = "://" in address
        ends_with_port = address.rpartition(":")[2].isdigit()
        if not has_scheme and ends_with_port:
            # A client that is set up for TLS must not send its token in the clear.
            scheme = "https" if self._ca_file or os.environ.get(CERTIFICATE_FILE) else "http"
            url = f"{scheme}://{address}"

        parts = urlsplit(url)
        try:
            port = parts.port
        except ValueError:
            port = _INVALID_PORT

        has_unsupported_part = port == _INVALID_PORT or parts.path or parts.query or parts.username
        if parts.scheme not in ("http", "https") or not parts.hostname or has_unsupported_part:
            raise _invalid_address_error(address)

        if parts.scheme == "https":
            return Node(url, parts.hostname, port or 443, tls=self._tls_files())
        return Node(url, parts.hostname, port or 80, tls=None)

    def _tls_files(self) -> TlsFiles:
        if self._tls is None:
            self._tls = TlsFiles(self._ca_file, os.environ.get(CERTIFICATE_FILE))
        return self._tls


def _list_urls(urls: str | Sequence[str] | None) -> Sequence[str]:
    """Return the client's `urls` argument as a sequence. None selects RAFTKV_URL, or else the default URL."""
    if urls is None:
        urls = os.environ.get("RAFTKV_URL") or DEFAULT_URL
    given = split_urls(mask_passwords(urls)) if isinstance(urls, str) else urls
    if isinstance(given, os.PathLike):
        raise TypeError(f"expected URLs, not a path; for a store in that folder, write {f'file:{given}'!r}")
    return given


def _invalid_address_error(address: str) -> ValueError:
    """Return the error for an invalid node address. Its query string is masked, as it may hold a secret."""
    local_hint = "" if "://" in address else "; for a store without a server, write file:FOLDER or memory:"
    masked = re.sub(r"\?.+", "?***", address)
    return ValueError(f"expected a URL like {DEFAULT_URL}, or host:port, not {masked!r}{local_hint}")


def _make_absolute(path: str) -> str:
    """Return a path that names the same file after a change of directory."""
    from pathlib import Path  # noqa: PLC0415 - slow to import, and few clients have a token file

    # `os.path.abspath` would drop "link/..", although that leads to another directory.
    return str(Path(path).absolute())


def _read_token_file(path: str) -> str:
    """Return the file's first line that is neither blank nor a comment. Raises OSError or ValueError."""
    from pathlib import Path  # noqa: PLC0415 - slow to import, and few clients have a token file

    try:
        text = decode_text(Path(path).read_bytes())
    except OSError as error:
        raise OSError(f"token file {path} cannot be read: {error.strerror}") from error
    except NotText as error:
        raise OSError(f"token file {path} cannot be read: {error}; save it as UTF-8") from error

    lines = (line.strip() for line in text.splitlines())
    tokens = [line for line in lines if line and not line.startswith("#")]
    if not tokens:
        raise ValueError(f"token file {path} contains no token")
    return tokens[0]


def split_urls(urls: str) -> list[str]:
    """Split comma-separated URLs. In a `file:` or `memory:` URL, a comma is part of the name unless a URL follows."""
    parts = [part.strip() for part in urls.split(",") if part.strip()]
    if len(parts) < 2 or not is_local(parts[0].rstrip("/")):
        return parts
    has_second_url = any(is_local(part) or re.fullmatch(_NODE_ADDRESS, part) for part in parts[1:])
    return parts if has_second_url else [urls.strip()]


def mask_passwords(urls: str) -> str:
    """Replace the passwords in comma-separated URLs, so that no message shows them. The client uses only tokens."""
    return re.sub(_USERINFO, r"\1***@", urls) if "@" in urls and not is_local(urls.strip()) else urls


def _limit_silence(budget: RepeatBudget, silence_s: float, repeat: Repeat) -> Rivals:
    return Rivals((), silence_s=silence_s, may_repeat=partial(budget.take, repeat))


def _to_header_value(token: str) -> str:
    """The token as it goes into a header. Raises ValueError if it is not one line of text."""
    if not token.isprintable():
        raise ValueError("the token must be one line without a line end; to read it from a file, use token_file")
    # Requests are encoded as Latin-1, so this puts the token's UTF-8 bytes on the wire.
    return token.encode().decode("latin-1")

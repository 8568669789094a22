"""Joins a new node to a cluster: asks a member's management address (`JOIN_ADDR`) to add it.

    GET /join?peerID=node4&peerAddress=10.0.0.4:8088&clusterID=

Any member accepts the request. The member responds when this node has all data and is a member. Until then the
request is repeated every two seconds, because the members may still be starting, or an operator may yet fix the
reason for a refusal. It is also repeated after a restart: the data directory is marked `joining` until the response
arrives.

With `node.auto_join`, the node adds `replace=true`, to replace any member at its address. The node is not ready
before that member has left, and it stops asking if `raftkv begin` tells it to bootstrap a cluster.
"""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Callable
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import msgspec

from raftkv_core.addresses import Address
from raftkv_core.config import Config, NodeSettings
from raftkv_core.errors import ConfigError
from raftkv_core.interfaces.consensus import MemberStatus
from raftkv_server.fsm.size_limits import largest
from raftkv_server.process.datadir import DataDirectory
from raftkv_server.process.join_credentials import join_tls, join_token

__all__ = ["Joiner", "find_member", "find_serving_members"]

RETRY_INTERVAL_S: Final = 2.0
CONNECT_S: Final = 5.0
ANSWER_S: Final = 660.0
"""Timeout of a join request; longer than a member takes to bring a new node up to date."""
ATTEMPTS: Final = 5
ANSWER_BYTES_MAX: Final = 64 << 10
CLUSTER_ID: Final = "raftkv-cluster-id"
DONE: Final = 200
NOT_FOUND: Final = 404
_DENIED: Final = (401, 403)
_LACKS_OBSERVERS: Final = "Missing peerAddress or peerID"
_NODE_AWAY: Final = '"node_away"'
_JOINING: Final = "it is joining the cluster"
AUTO_JOIN_REMEDY: Final = (
    "It joins once a majority of the members runs. If that is lost, run `raftkv recover` on a survivor; if all are "
    "lost, `raftkv restore` on one node; for an empty cluster, `raftkv begin` on one node"
)


class _Response(NamedTuple):
    status: int
    headers: dict[str, str]
    """Keyed by lower-case header name."""
    text: str


class _Members(msgspec.Struct):
    members: list[MemberStatus]


class Joiner:
    """Sends join requests until a member adds this node. Only for nodes that were never members."""

    def __init__(
        self,
        config: Config,
        data: DataDirectory,
        logger: Any,
        *,
        is_member: Callable[[], bool] = lambda: False,
        held_sizes: int = 0,
    ) -> None:
        """Prepare this node's join request, and validate its credentials.

        `is_member` returns whether the node has become a member by other means. `held_sizes` is the bit mask of
        raised key and value size limits that its storage supports (`fsm/size_limits.py`). Raises ConfigError for
        unusable credential files.
        """
        node = config.node
        self._data = data
        self._logger = logger
        self._is_member = is_member
        # Release 0.1.5 ignores unknown parameters, so with peerID it would give an observer a vote.
        name = "observerID" if node.join_as_observer else "peerID"
        self._parameters = {name: node.id, "peerAddress": node.raft_advertise or node.raft_bind}
        self._node = node
        held = largest(held_sizes)  # in headers, as older members would refuse them as parameters
        self._headers = f"Raftkv-Key-Bytes: {held['key_bytes']}", f"Raftkv-Value-Bytes: {held['value_bytes']}"
        self._tls = join_tls(node)
        join_token(node)
        self.refusal = _JOINING if node.auto_join else ""
        """Why the node has not joined yet, according to the members' responses."""

    async def run(self) -> bool:
        """Retry until the node is a member, and return True; False if it must bootstrap a cluster instead.

        Raises IdentityMismatch if the cluster is not the one this node belongs to.
        """
        self._logger.info("requesting to join the cluster", at=self._node.join_addr, **self._parameters)
        asking = asyncio.ensure_future(self._request_until_joined())
        try:
            while not (asking.done() or self._is_member()):  # the member that added this node may be dead
                if self._node.auto_join and self._data.bootstrap_request_file.exists():
                    self._logger.info("bootstrapping a cluster, as requested by `raftkv begin`")
                    return False
                await asyncio.wait((asking,), timeout=RETRY_INTERVAL_S)
            if asking.done():
                asking.result()
        finally:
            asking.cancel()

        self._logger.info("this node is a member now")
        self.refusal = ""
        self._data.end_joining()
        return True

    async def _request_until_joined(self) -> None:
        """Send join requests to each address in turn until one succeeds, keeping `refusal` up to date."""
        reasons: dict[str, str] = {}
        remedy = {"remedy": AUTO_JOIN_REMEDY} if self._node.auto_join else {}
        while True:
            for address in self._node.join_addresses:
                why_not = await self._ask(address)
                if not why_not:
                    return
                if why_not != reasons.get(address):
                    self._logger.warning("join request failed, retrying", at=address, reason=why_not, **remedy)
                    reasons[address] = why_not
                refusals = (f"{at} has not let this node join: {why}" for at, why in reasons.items())
                self.refusal = ". ".join([*refusals, *remedy.values()])
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _ask(self, address: str) -> str:
        """Send one join request. Returns why the node was not added, or "" if it was."""
        try:
            # an address that hangs must not keep this node from trying the rest
            if len(self._node.join_addresses) > 1:
                await asyncio.wait_for(_request(self._node, address, "/livez"), CONNECT_S)
            answer = await asyncio.wait_for(
                _request(self._node, address, self._join_path(), *self._headers), ANSWER_S
            )
        except (OSError, EOFError, asyncio.TimeoutError, ValueError, ConfigError) as error:
            return self._explained(error)

        if answer.status == NOT_FOUND:
            return "this is not a management address; use a member's [transport.http] management_bind"
        if answer.text == _LACKS_OBSERVERS:
            return "that member is too old for observers; upgrade the members, and run `raftkv finish-upgrade`"
        if answer.status != DONE:
            return _refusal(answer)

        cluster_id = answer.headers.get(CLUSTER_ID, "")
        if cluster_id:
            self._data.adopt_cluster_id(cluster_id)
        return ""

    def _explained(self, error: Exception) -> str:
        """Describe a connection error, with the option that may fix it."""
        text = str(error) or f"no answer ({type(error).__name__})"
        if isinstance(error, ssl.SSLCertVerificationError):
            return f"{text}; set node.join_ca_file to the CA of its certificate"
        if isinstance(error, ssl.SSLError):
            return f"{text}; if it does not speak TLS, leave node.join_ca_file and join_cert_file empty"
        is_cut = isinstance(error, (EOFError, ConnectionError)) and not isinstance(error, ConnectionRefusedError)
        if self._tls is None and is_cut:
            return f"{text}; if it speaks TLS, set node.join_ca_file to the CA of its certificate"
        return text

    def _join_path(self) -> str:
        replace = {"replace": "true"} if self._node.auto_join else {}
        query = urlencode({**self._parameters, "clusterID": self._data.identity.cluster_id, **replace})
        return f"/join?{query}"


async def find_member(node: NodeSettings) -> str:
    """Return the first address in `node.join_addr` whose node knows a member other than this node, or "".

    Raises ConfigError if a node at one of the addresses refuses the token, has an unknown certificate or hangs,
    because that node may be a member.
    """
    for address in node.join_addresses:
        try:
            answer = await _request_members(node, address)
            members = json.loads(answer.text)["members"] if answer.status == DONE else ()
        except ssl.SSLCertVerificationError as error:
            raise ConfigError(f"cannot tell whether a cluster runs at {address}: {error}") from error
        except (OSError, EOFError, asyncio.TimeoutError, ValueError):
            continue

        if answer.status in _DENIED:
            raise ConfigError(f"cannot tell whether a cluster runs at {address}: {_refusal(answer)}")
        if any(each["node_id"] != node.id for each in members):
            return address

    return ""


async def find_serving_members(node: NodeSettings) -> list[str]:
    """Return the ids of the members at the first address in `node.join_addr` that has a leader; none if no such
    node responds.
    """
    for address in node.join_addresses:
        try:
            answer = await asyncio.wait_for(_request(node, address, "/v1/members"), CONNECT_S)
            members = msgspec.json.decode(answer.text, type=_Members).members if answer.status == DONE else []
        except (OSError, EOFError, asyncio.TimeoutError, ValueError, msgspec.DecodeError, ConfigError):
            continue
        if any(each.role == "leader" for each in members):
            return [each.node_id for each in members]
    return []


async def _request_members(node: NodeSettings, address: str) -> _Response:
    """Request the member list, retrying while the node hangs or restarts.

    A proxy without backends counts as absent.
    """
    for _ in range(ATTEMPTS):
        try:
            answer = await asyncio.wait_for(_request(node, address, "/v1/members"), 2 * CONNECT_S)
        except asyncio.TimeoutError:
            liveness = await asyncio.wait_for(_request(node, address, "/livez"), CONNECT_S)
            if liveness.status != DONE:  # no node runs there
                raise
        else:
            if answer.status == DONE or _NODE_AWAY not in answer.text:
                return answer
        await asyncio.sleep(RETRY_INTERVAL_S)

    raise ConfigError(f"cannot tell whether a cluster runs at {address}: its node does not answer; retry, or stop it")


async def _request(node: NodeSettings, address: str, path: str, *more_headers: str) -> _Response:
    """Send one GET to a member's management listener, and return the response."""
    host, port = Address.parse(address)
    lines = [f"GET {path} HTTP/1.1", f"Host: {address}", "Connection: close", *more_headers]
    token = join_token(node)
    if token:  # read each time, because the token file may have been replaced
        lines.append(f"Authorization: Bearer {token}")

    tls = join_tls(node)  # and so may the certificates
    reader, writer = await asyncio.wait_for(asyncio.open_connection(host, port, ssl=tls), CONNECT_S)
    try:
        if writer.is_closing():  # writing would make uvloop raise an error that looks like a bug
            raise ConnectionResetError("the server closed the connection at once")
        writer.write("\r\n".join([*lines, "", ""]).encode())

        head = await reader.readuntil(b"\r\n\r\n")
        status_line, *header_lines = head.decode("latin-1").split("\r\n")
        fields = [line.partition(":") for line in header_lines]
        headers = {name.lower(): text.strip() for name, _, text in fields}

        length = min(int(headers.get("content-length", "0")), ANSWER_BYTES_MAX)
        body = await reader.readexactly(length)
        return _Response(int(status_line.split(" ")[1]), headers, body.decode(errors="replace"))
    except IndexError as error:
        raise ValueError("the server at this address does not speak HTTP") from error
    except asyncio.LimitOverrunError as error:
        raise ValueError("the server at this address is not a RaftKV member") from error
    finally:
        writer.close()


def _refusal(answer: _Response) -> str:
    """Describe a member's refusal, which is plain text or problem+json."""
    try:
        text = str(json.loads(answer.text)["detail"])
    except (ValueError, KeyError, TypeError):
        text = answer.text.strip() or f"HTTP status {answer.status}"
    return f"{text}; set node.join_token_file to a file with an admin's token" if answer.status in _DENIED else text

"""A blocking etcd v3 client with failover between members, used for both etcd and RaftKV."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar
from urllib.parse import SplitResult, unquote, urlsplit

import grpc
from google.protobuf.message import Message

from raftkv_core.errors import ConfigError, RaftkvError
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration.credentials import Credentials
from raftkv_transport_etcd.migration.http_tls_probes import read_page, refuses_certificate

__all__ = ["ALL_KEYS", "CallFailed", "Server"]

T = TypeVar("T")
MessageT = TypeVar("MessageT", bound=Message)

ALL_KEYS: Final[dict[str, Any]] = {"key": b"\0", "range_end": b"\0"}
ANSWER_S: Final = 30.0
PATIENCE_S: Final = 120.0
"""How long a call is retried, provided that the cluster has responded at least once."""
_RETRY_INTERVAL_S: Final = 0.1
_LOGINS_MAX: Final = 3
"""How often one call may log in again because its token is outdated."""
_TRANSIENT_CODES: Final = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
)
_OLD_TOKEN: Final = ("invalid auth token", "revision of auth store is old")
_NEEDS_ROOT: Final = ("user name is empty", "permission denied")
_LEARNER: Final = "not supported for learner"
_CERTIFICATE_REMEDIES: Final = {
    "etcd": "pass --cert and --key with a certificate of its --trusted-ca-file",
    "RaftKV": "set RAFTKV_CERT_FILE to a file with a certificate of its tls_client_ca_file, and the key",
}
_METRICS_S: Final = 2.0
_LEASES_AT_ONCE: Final = 256
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)


class CallFailed(RaftkvError):
    """A gRPC call was rejected, or no member responded."""

    is_compacted = is_unknown_method = False
    raftkv_code = ""


class Server:
    """A gRPC client for one cluster. Calls are retried, so they must be idempotent. Methods raise CallFailed."""

    def __init__(self, name: str, urls: str, credentials: Credentials) -> None:
        """Open channels to the comma-separated `urls`.

        `name` is "etcd" or "RaftKV". Raises ConfigError or OSError.
        """
        self._name = name
        self.credentials = credentials
        self._token = credentials.token
        self.urls = [self._parse(url.strip()) for url in urls.split(",")]
        self._channels = [self._open(url) for url in self.urls]
        self._current = 0
        self._has_answered = False

    def close(self) -> None:
        for channel in self._channels:
            channel.close()

    def call(self, path: str, request: Message, kind: type[MessageT]) -> MessageT:
        return self.call_many(path, [request], kind)[0]

    def call_many(self, path: str, requests: Sequence[Message], kind: type[MessageT]) -> list[MessageT]:
        """Send the requests concurrently, and return their responses in order."""

        def send() -> list[MessageT]:
            method = self._unary(path, kind)
            metadata = self._metadata()
            return [each.result() for each in [method.future(request, ANSWER_S, metadata) for request in requests]]

        return self.repeat(send)

    def stream(self, path: str, requests: Iterator[Message], kind: type[MessageT]) -> Any:
        """Open the streaming RPC at `path`, and return gRPC's cancellable iterator of responses.

        Use it within `repeat`, which retries failures on the next member.
        """
        method = self._channels[self._current].stream_stream(_full_method_path(path), _serialize, kind.FromString)
        return method(requests, metadata=self._metadata())

    def range(self, **fields: Any) -> pb.RangeResponse:
        return self.call("KV/Range", pb.RangeRequest(**fields), pb.RangeResponse)

    def header(self) -> pb.ResponseHeader:
        """Query the cluster for a response header, which has its newest acknowledged revision."""
        return self.range(key=b"\0", count_only=True).header

    def members(self) -> Sequence[pb.Member]:
        return self.call("Cluster/MemberList", pb.MemberListRequest(), pb.MemberListResponse).members

    def lease_ids(self) -> set[int]:
        self.header()  # etcd lists leases locally, so make the member catch up first
        listed = self.call("Lease/LeaseLeases", pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse)
        return {each.ID for each in listed.leases}

    def read_leases(self, ids: Collection[int]) -> dict[int, pb.LeaseTimeToLiveResponse]:
        """Return the TTLs of the given leases. An expired lease has no `grantedTTL`."""
        requests = [pb.LeaseTimeToLiveRequest(ID=lease) for lease in ids]
        answers = []
        for start in range(0, len(requests), _LEASES_AT_ONCE):
            some = requests[start : start + _LEASES_AT_ONCE]
            answers += self.call_many("Lease/LeaseTimeToLive", some, pb.LeaseTimeToLiveResponse)
        return dict(zip(ids, answers, strict=True))

    def metric(self, name: str) -> float | None:
        """Return an unlabelled Prometheus metric of the current member; None if it cannot be read."""
        member = self.header().member_id  # makes it catch up; the URL may also reach a lagging member
        page = read_page(self.urls[self._current], "/metrics", self.credentials, _METRICS_S).text
        found = re.search(rf"\n{name} (\S+)\n", page)
        return float(found[1]) if found and f'etcd_server_id{{server_id="{member:x}"}}' in page else None

    def repeat(self, attempt: Callable[[], T]) -> T:
        """Call `attempt`, and retry transient failures on the next member."""
        began = time.monotonic()
        failures = 0
        logins = 0
        while True:
            try:
                result = attempt()
            except grpc.RpcError as error:
                if self.credentials.login and "authentication is not enabled" in str(error.details()):
                    self.credentials = replace(self.credentials, login=None)  # as etcdctl does
                    continue

                is_token_outdated = any(each in str(error.details()) for each in _OLD_TOKEN)
                if self.credentials.login and is_token_outdated and logins < _LOGINS_MAX:
                    self._token = ""
                    logins += 1
                    continue

                failures += 1
                is_exhausted = (
                    time.monotonic() - began > PATIENCE_S if self._has_answered else failures >= len(self.urls)
                )
                if is_exhausted or not _is_transient(error):
                    raise self._failure(error) from None

                self.turn()
                time.sleep(_RETRY_INTERVAL_S)
            else:
                self._has_answered = True
                return result

    def turn(self) -> None:
        """Fail over to the next member."""
        self._current = (self._current + 1) % len(self._channels)

    def _parse(self, url: str) -> SplitResult:
        """Parse an address, whose scheme defaults to https if there is a CA file. Raises ConfigError."""
        default_scheme = "https" if self.credentials.ca_file else "http"
        parts = urlsplit(url if "://" in url else f"{default_scheme}://{url}")

        has_user = "@" in parts.netloc
        has_port = parts.netloc.rpartition(":")[2].isdigit()
        if parts.scheme not in ("http", "https") or has_user or not has_port:
            raise ConfigError(f"an address of {self._name} must read like https://HOST:2379, without a user")
        return parts

    def _open(self, url: SplitResult) -> grpc.Channel:
        if url.scheme == "http":
            return grpc.insecure_channel(url.netloc, _OPTIONS)
        return grpc.secure_channel(url.netloc, grpc.ssl_channel_credentials(*self.credentials.for_grpc()), _OPTIONS)

    def _unary(self, path: str, kind: type[MessageT]) -> Any:
        return self._channels[self._current].unary_unary(_full_method_path(path), _serialize, kind.FromString)

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        """Return the gRPC metadata for a call, logging in first if there is a login but no token yet."""
        login = self.credentials.login
        if login and not self._token:
            request = pb.AuthenticateRequest(name=login[0], password=login[1])
            self._token = self._unary("Auth/Authenticate", pb.AuthenticateResponse)(request, ANSWER_S).token

        metadata = [("hasleader", "true")]
        if self._token:
            metadata.append(("token", self._token))
        return tuple(metadata)

    def _failure(self, error: Any) -> CallFailed:
        """Convert a gRPC error to a CallFailed that names the remedy."""
        trailers = dict(error.trailing_metadata() or ())
        why = unquote(trailers.get("raftkv-detail", "")) or str(error.details())
        if why == error.details() and why.endswith(_NEEDS_ROOT):
            why += "; pass --user with a user that has the role root"

        url = self.urls[self._current]
        if why.endswith(_LEARNER):
            why += "; add a running voter to --from"
        elif error.code() == grpc.StatusCode.UNAVAILABLE and refuses_certificate(url, self.credentials):
            cause = "refuses the" if self.credentials.cert_file else "asks for a"
            why = f"it {cause} client certificate; {_CERTIFICATE_REMEDIES[self._name]}"

        failure = CallFailed(f"{self._name} at {url.geturl()}: {why}")
        failure.is_compacted = "has been compacted" in str(error.details())
        failure.is_unknown_method = error.code() == grpc.StatusCode.UNIMPLEMENTED
        failure.raftkv_code = trailers.get("raftkv-code", "")
        return failure


def _is_transient(error: Any) -> bool:
    return error.code() in _TRANSIENT_CODES or any(
        each in str(error.details()) for each in ("too many requests", _LEARNER)
    )


def _full_method_path(path: str) -> str:
    return f"/{path}" if "." in path else f"/etcdserverpb.{path}"


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()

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
_OUTDATED_TOKEN_MESSAGES: Final = ("invalid auth token", "revision of auth store is old")
_NEEDS_ROOT_MESSAGES: Final = ("user name is empty", "permission denied")
_LEARNER_MESSAGE: Final = "not supported for learner"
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
        self.urls = [self._parse_url(url.strip()) for url in urls.split(",")]
        self._channels = [self._open_channel(url) for url in self.urls]
        self._member_index = 0
        self._has_ever_responded = False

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
        method = self._channels[self._member_index].stream_stream(
            _full_method_path(path), _serialize, kind.FromString
        )
        return method(requests, metadata=self._metadata())

    def range(self, **fields: Any) -> pb.RangeResponse:
        return self.call("KV/Range", pb.RangeRequest(**fields), pb.RangeResponse)

    def header(self) -> pb.ResponseHeader:
        """Query the cluster for a response header, which has its newest acknowledged revision."""
        return self.range(key=b"\0", count_only=True).header

    def members(self) -> Sequence[pb.Member]:
        return self.call("Cluster/MemberList", pb.MemberListRequest(), pb.MemberListResponse).members

    def lease_ids(self) -> set[int]:
        # etcd lists leases from the member's local state, so a linearizable read first makes the member catch up.
        self.header()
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
        # This read makes the member catch up. Its id is checked below, as the URL may also reach a lagging member.
        member = self.header().member_id
        page = read_page(self.urls[self._member_index], "/metrics", self.credentials, _METRICS_S).text
        found = re.search(rf"\n{name} (\S+)\n", page)
        return float(found[1]) if found and f'etcd_server_id{{server_id="{member:x}"}}' in page else None

    def repeat(self, attempt: Callable[[], T]) -> T:
        """Call `attempt`, which makes gRPC calls, and return its result. Raises CallFailed.

        It is repeated after a new login if the token is outdated, and on the next member after a transient failure.
        """
        began = time.monotonic()
        failures = 0
        logins = 0
        while True:
            try:
                result = attempt()
            except grpc.RpcError as error:
                details = str(error.details())
                if self.credentials.login and "authentication is not enabled" in details:
                    # Like etcdctl, continue without the needless login.
                    self.credentials = replace(self.credentials, login=None)
                    continue

                is_token_outdated = any(message in details for message in _OUTDATED_TOKEN_MESSAGES)
                if self.credentials.login and is_token_outdated and logins < _LOGINS_MAX:
                    # Without a token, the next call logs in first.
                    self._token = ""
                    logins += 1
                    continue

                failures += 1
                if not _is_transient(error) or self._should_give_up(began, failures):
                    raise self._to_call_failed(error) from None
                self.fail_over()
                time.sleep(_RETRY_INTERVAL_S)
            else:
                self._has_ever_responded = True
                return result

    def _should_give_up(self, began: float, failures: int) -> bool:
        """Return whether to stop retrying. If no member has ever responded, the addresses are probably wrong."""
        if self._has_ever_responded:
            return time.monotonic() - began > PATIENCE_S
        return failures >= len(self.urls)

    def fail_over(self) -> None:
        """Fail over to the next member."""
        self._member_index = (self._member_index + 1) % len(self._channels)

    def _parse_url(self, url: str) -> SplitResult:
        """Parse an address, whose scheme defaults to https if there is a CA file. Raises ConfigError."""
        default_scheme = "https" if self.credentials.ca_file else "http"
        parts = urlsplit(url if "://" in url else f"{default_scheme}://{url}")

        has_user = "@" in parts.netloc
        has_port = parts.netloc.rpartition(":")[2].isdigit()
        if parts.scheme not in ("http", "https") or has_user or not has_port:
            raise ConfigError(f"an address of {self._name} must read like https://HOST:2379, without a user")
        return parts

    def _open_channel(self, url: SplitResult) -> grpc.Channel:
        if url.scheme == "http":
            return grpc.insecure_channel(url.netloc, _OPTIONS)
        return grpc.secure_channel(url.netloc, grpc.ssl_channel_credentials(*self.credentials.for_grpc()), _OPTIONS)

    def _unary(self, path: str, kind: type[MessageT]) -> Any:
        return self._channels[self._member_index].unary_unary(_full_method_path(path), _serialize, kind.FromString)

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

    def _to_call_failed(self, error: Any) -> CallFailed:
        """Convert a gRPC error to a CallFailed that names the remedy."""
        trailers = dict(error.trailing_metadata() or ())
        url = self.urls[self._member_index]
        failure = CallFailed(f"{self._name} at {url.geturl()}: {self._explain(error, trailers)}")
        failure.is_compacted = "has been compacted" in str(error.details())
        failure.is_unknown_method = error.code() == grpc.StatusCode.UNIMPLEMENTED
        failure.raftkv_code = trailers.get("raftkv-code", "")
        return failure

    def _explain(self, error: Any, trailers: dict[str, str]) -> str:
        """Return the cause of a gRPC error, with a remedy for the mistakes that are common in a migration."""
        # RaftKV sends etcd's message as the details, and its own, more helpful one in a trailer.
        message = unquote(trailers.get("raftkv-detail", "")) or str(error.details())
        is_etcds_message = message == error.details()
        if is_etcds_message and message.endswith(_NEEDS_ROOT_MESSAGES):
            message += "; pass --user with a user that has the role root"

        if message.endswith(_LEARNER_MESSAGE):
            return f"{message}; add a running voter to --from"
        url = self.urls[self._member_index]
        if error.code() == grpc.StatusCode.UNAVAILABLE and refuses_certificate(url, self.credentials):
            cause = "refuses the" if self.credentials.cert_file else "asks for a"
            return f"it {cause} client certificate; {_CERTIFICATE_REMEDIES[self._name]}"
        return message


def _is_transient(error: Any) -> bool:
    return error.code() in _TRANSIENT_CODES or any(
        each in str(error.details()) for each in ("too many requests", _LEARNER_MESSAGE)
    )


def _full_method_path(path: str) -> str:
    return f"/{path}" if "." in path else f"/etcdserverpb.{path}"


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()

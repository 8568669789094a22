"""The members that benchmarks start and stop one by one: RaftKV's or etcd's, with default settings.

Both are queried through etcd's gRPC API, so that they get the same requests. RaftKV's members do not use
`Deployment`, because that changes defaults to suit tests.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar

import grpc
from raftkv_transport_etcd.generated import etcd_pb2 as pb

from benchmarks.rig.large_data import NOISE
from benchmarks.rig.peers import ETCD, answer
from raftkv_testing.ports import free_ports
from raftkv_testing.waiting import wait_for
from tests.support.real_etcd import RealEtcd
from tools.go.programs import build

__all__ = ["PATIENCE_S", "Etcd", "Member", "Raftkv", "retry_request"]

PATIENCE_S: Final = 3_600.0
RAFTKV: Final = (sys.executable, "-m", "raftkv_server.cli")
_CHANNEL: Final = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
]

T = TypeVar("T")


def retry_request(request: Callable[[], T], what: str, interval_s: float = 0.25) -> T:
    """Return the first true result of a request to a node, ignoring connection errors until then."""

    def attempt() -> T | None:
        with suppress(grpc.RpcError, OSError):
            return request()
        return None

    result: T = wait_for(attempt, what, PATIENCE_S, interval_s=interval_s)
    return result


class Member(ABC):
    def __init__(self, folder: Path, name: str) -> None:
        self.name = name
        self.data = folder / name
        self.log = folder / f"{name}.log"
        self.client, self.bind, self.http, self.management = (f"127.0.0.1:{port}" for port in free_ports(4))
        self.peer = self.bind
        """The Raft address that the member advertises to its peers."""
        self.enter: Sequence[str] = ()
        """A prefix for the member's command line, for example to enter a network namespace."""
        self.process: subprocess.Popen[bytes] | None = None
        self._channel = grpc.insecure_channel(self.client, _CHANNEL)

    @abstractmethod
    def configure(self, founders: Sequence[Member]) -> None:
        """Set the initial members. The `founders` bootstrap the cluster; any other member waits until it is added."""

    @abstractmethod
    def start(self, *, short_log: bool = False) -> None:
        """Start the member. With `short_log`, it retains as few log entries as possible for lagging members."""

    @abstractmethod
    def add(self, other: Any) -> list[str] | None:
        """Add `other` as a voter, or return the command line that does so.

        A RaftKV node must be running already; an etcd member is started by this call.
        """

    @abstractmethod
    def back_up(self, file: Path) -> list[str] | None:
        """Write a backup, or return the command that does."""

    @abstractmethod
    def forget(self, index: int) -> None:
        """Append entries until the entry at `index` is trimmed.

        The member must have been started with `short_log`.
        """

    @abstractmethod
    def copies(self) -> int:
        """Return a counter that increases with each snapshot that the member installs."""

    def _spawn(self, argv: Sequence[str], environ: Mapping[str, str]) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.enter, *argv], stdout=log, stderr=log, env={**os.environ, **environ}
            )

    def stop(self) -> None:
        if self.process is not None:
            self.process.terminate()
            self.process.wait(PATIENCE_S)
            self.process = None

    def call(self, method: str, request: Any, response: Any, timeout_s: float = 10.0) -> Any:
        if self.process is not None and self.process.poll() is not None:
            sys.exit(f"{self.name} has exited:\n{self.log.read_text(errors='replace')[-2_000:]}")
        send = self._channel.unary_unary(
            f"/etcdserverpb.{method}", type(request).SerializeToString, response.FromString
        )
        return send(request, timeout=timeout_s)

    def put(self, key: bytes) -> None:
        self.call("KV/Put", pb.PutRequest(key=key, value=NOISE[:100]), pb.PutResponse)

    def status(self) -> Any:
        return retry_request(
            lambda: self.call("Maintenance/Status", pb.StatusRequest(), pb.StatusResponse), "a status"
        )

    def wait_until_current(self) -> None:
        """Wait until the member serves a linearizable read."""
        retry_request(
            lambda: self.call("KV/Range", pb.RangeRequest(key=b"x"), pb.RangeResponse), f"a read at {self.name}"
        )

    def log_only(self, size: int) -> None:
        """Add an entry to the log that changes nothing in the store."""
        never = pb.Compare(key=b"x", target=pb.Compare.VERSION, result=pb.Compare.EQUAL, version=1)
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"x", value=NOISE[:size]))
        retry_request(
            lambda: self.call("KV/Txn", pb.TxnRequest(compare=[never], success=[put]), pb.TxnResponse), "a write"
        )

    def disk_bytes(self) -> int:
        total = 0
        for folder, _folders, names in os.walk(self.data):
            for name in names:
                with suppress(FileNotFoundError):
                    total += Path(folder, name).stat().st_blocks * 512
        return total


class Raftkv(Member):
    def __init__(self, folder: Path, name: str, engine: str) -> None:
        super().__init__(folder, name)
        self.config = folder / f"{name}.toml"
        self._engine = engine

    def configure(self, founders: Sequence[Member]) -> None:
        members = ", ".join(f'{each.name} = "{each.peer}"' for each in founders if self in founders)
        self.config.write_text(
            f"""
            cluster.members = {{ {members} }}
            node.id = "{self.name}"
            node.data_dir = "{self.data}"
            node.raft_bind = "{self.bind}"
            node.raft_advertise = "{self.peer}"
            node.bootstrap = {str(self is founders[0]).lower()}
            storage.use = "lmdb"
            consensus.use = "{self._engine}"
            consensus.pysyncobj.catch_up_rate_bytes = "1GiB"
            transport.use = ["http", "etcd"]
            transport.http = {{ bind = "{self.http}", management_bind = "{self.management}" }}
            transport.etcd = {{ bind = "{self.client}" }}
            """
        )

    def start(self, *, short_log: bool = False) -> None:
        self._spawn([*RAFTKV, "serve", str(self.config)], {"RAFTKV_LOG__KEEP_ENTRIES": "1"} if short_log else {})

    def restore(self, file: Path) -> list[str]:
        return [*RAFTKV, "restore", str(file), "--config", str(self.config)]

    def add(self, other: Raftkv) -> list[str]:
        url = f"http://{self.management}"
        return [*RAFTKV, "members", "add", other.name, other.peer, "--url", url, "--timeout", str(PATIENCE_S)]

    def back_up(self, file: Path) -> list[str]:
        return [*RAFTKV, "backup", str(file), "--config", str(self.config)]

    def forget(self, index: int) -> None:
        def is_gone() -> bool:
            for _ in range(8):
                self.log_only(1_000_000)
            log = self._figures()["consensus"]
            first = log["first_index"] if "first_index" in log else self.status().raftIndex - log["log_entries"]
            return bool(first > index + 8)

        retry_request(is_gone, "the trimming of the log")

    def copies(self) -> int:
        return int(self._figures()["storage"]["generation"])

    def _figures(self) -> Any:
        return retry_request(lambda: answer(f"http://{self.http}/v1/status")["figures"], "a status")


class Etcd(Member):
    """An etcd member, with its backend quota and transaction limit raised for bulk loading."""

    def __init__(self, folder: Path, name: str) -> None:
        super().__init__(folder, name)
        self._etcd = RealEtcd(folder / "etcd" / name, program=build(ETCD))
        self._etcd.url = f"http://{self.client}"
        self.configure([self])

    def configure(self, founders: Sequence[Member]) -> None:
        self._founders = founders
        self._known = [*founders]

    def start(self, *, short_log: bool = False) -> None:
        options = {
            "data-dir": self.data,
            "listen-peer-urls": f"http://{self.bind}",
            "initial-advertise-peer-urls": f"http://{self.peer}",
            "initial-cluster": ",".join(f"{each.name}=http://{each.peer}" for each in self._known),
            "initial-cluster-state": "new" if self._known == self._founders else "existing",
            "quota-backend-bytes": 64 << 30,
            "max-txn-ops": 1_000,
            **({"snapshot-count": 10, "snapshot-catchup-entries": 1} if short_log else {}),
        }
        self._spawn(self._etcd.build_command(*(f"--{name}={value}" for name, value in options.items())), {})

    def load(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        request, size = pb.TxnRequest(), 0
        for key, value in pairs:
            if len(request.success) == 1_000 or size > 1_000_000:
                self.call("KV/Txn", request, pb.TxnResponse, PATIENCE_S)
                request, size = pb.TxnRequest(), 0
            put = request.success.add().request_put
            put.key, put.value = key, value
            size += len(value)
        self.call("KV/Txn", request, pb.TxnResponse, PATIENCE_S)

    def add(self, other: Etcd) -> None:
        """Add `other` as a learner, and promote it once it has caught up, as `raftkv members add` does."""

        def change(verb: str, body: Mapping[str, object]) -> dict[str, Any]:
            url = f"http://{self.client}/v3/cluster/member/{verb}"
            return retry_request(lambda: answer(url, json.dumps(body).encode()), f"member {verb}", 1.0)

        added = change("add", {"peerURLs": [f"http://{other.peer}"], "isLearner": True})
        self._known.append(other)
        other._known = self._known
        other.start()
        change("promote", {"ID": added["member"]["ID"]})

    def back_up(self, file: Path) -> None:
        method = "/etcdserverpb.Maintenance/Snapshot"
        stream = self._channel.unary_stream(
            method, pb.SnapshotRequest.SerializeToString, pb.SnapshotResponse.FromString
        )
        with file.open("wb") as written:
            written.writelines(part.blob for part in stream(pb.SnapshotRequest()))

    def forget(self, index: int) -> None:
        """Append entries until etcd has a snapshot beyond `index`. Its next restart drops the earlier entries."""
        while self.status().raftIndex < index + 100:
            self.log_only(1)

    def copies(self) -> int:
        return self.log.read_bytes().count(b'"applied snapshot"')

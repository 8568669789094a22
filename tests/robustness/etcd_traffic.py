"""The workload of etcd's robustness framework, and its verdict. The Go program is in etcd_checker/."""

from __future__ import annotations

import json
import socket
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from raftkv_testing.deployment import wait_for
from tests.robustness.cluster import PATIENCE_S, Cluster
from tools.go.programs import GoProgram

__all__ = ["CHECKER", "EtcdTraffic", "EtcdVerdict", "etcd_traffic"]

CHECKER = GoProgram("etcd-checker", Path(__file__).parent / "etcd_checker")


class EtcdVerdict(NamedTuple):
    """See `verdict` in etcd_checker/main.go."""

    rejection: str
    requests: int
    failed_writes: int
    revisions: int
    missed_lies: list[str]


class EtcdTraffic:
    """Stands in for `Workload` under the faults that only wait for writes."""

    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self._process = process
        self._output = output

    def wait_for(self, writes: int) -> None:
        """Wait until so many more keys have changed."""
        wanted = self._count_changes() + writes
        wait_for(lambda: self._count_changes() >= wanted, "writes go on", PATIENCE_S)

    def _count_changes(self) -> int:
        assert self._process.poll() is None, "the checker has ended; see its standard error"
        return self._output.read_bytes().count(b"\n")

    def finish(self) -> EtcdVerdict:
        self._process.communicate(timeout=PATIENCE_S)
        assert self._process.returncode == 0, "the checker has failed; see its standard error"
        return EtcdVerdict(**json.loads(self._output.read_text().splitlines()[-1]))


@contextmanager
def etcd_traffic(program: Path, cluster: Cluster, mix: str, folder: Path) -> Iterator[EtcdTraffic]:
    """Run the traffic on a cluster that has had no write. The history goes into `folder`."""
    with ExitStack() as stack, (output := folder / "checker.out").open("wb") as file:
        endpoints = [stack.enter_context(_endpoint(cluster, machine)) for machine in cluster.nodes]
        command = [program, mix, folder / "history", *endpoints]
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file))
        stack.callback(process.kill)
        yield EtcdTraffic(process, output)


@contextmanager
def _endpoint(cluster: Cluster, machine: str) -> Iterator[str]:
    """Yield a URL for whichever node the machine has. The framework's clients neither enter its network namespace,
    nor learn of a new port."""

    def serve(near: socket.socket, *_: object) -> None:
        node = cluster.nodes[machine]
        with node.open_socket() as far, suppress(OSError):  # the node is down
            far.connect(("127.0.0.1", node.etcd_port))
            (back := threading.Thread(target=_pass_on, args=(far, near))).start()
            _pass_on(near, far)
            back.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), serve) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def _pass_on(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(64 << 10):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)

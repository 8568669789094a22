"""Empty machines that know each other by name, for tests with `needs("root", "packet_filters", "overlays")`.

Each is a network namespace and a mount namespace, in which /etc, /opt and /var are overlays: what a test installs
there is gone afterwards.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from raftkv_testing.deployment import DEADLINE_S
from raftkv_testing.namespaces import NamespaceHolder, Network

__all__ = ["PATIENT", "Machine", "empty_machines"]

PATIENT = {
    "RAFTKV_TRANSPORT__HTTP__WORKERS": "1",
    "RAFTKV_LIMITS__REQUEST_TIMEOUT_S": "30",
    "RAFTKV_CONSENSUS__SIDECAR__DISK_TIMEOUT_MS": "60000",
    **{f"RAFTKV_CONSENSUS__SIDECAR__{name}_TIMEOUT_MS": "3000" for name in ("HEARTBEAT", "ELECTION", "LEADER_LEASE")},
}
"""Variables for nodes that share one slow computer."""

_SET_UP = """
mount -t tmpfs tmpfs /run
for name in etc opt var; do
    mkdir /run/$name-upper /run/$name-work
    mount -t overlay overlay -o lowerdir=/$name,upperdir=/run/$name-upper,workdir=/run/$name-work /$name
done
rm -rf /etc/hosts /etc/raftkv /etc/systemd/system/raftkv.service /opt/raftkv /var/lib/raftkv /var/log/raftkv
cat >/etc/hosts
"""


@dataclass(frozen=True)
class Machine:
    home: Path
    enter: tuple[str, ...]
    """Prefix for commands to run there, in `home`."""

    def run(self, script: str, stdin: str = "") -> str:
        """Run shell commands, which must succeed, and return their output."""
        command = [*self.enter, "sh", "-ec", script]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr


@contextmanager
def empty_machines(folder: Path, names: Sequence[str]) -> Iterator[dict[str, Machine]]:
    """Yield machines by name, with their homes in `folder`. As on Debian, each finds its own name on loopback."""
    with Network(names) as network, ExitStack() as stack:
        machines = {}
        for name, host in network.hosts.items():
            mounts = stack.enter_context(closing(NamespaceHolder("mount")))
            (home := folder / name).mkdir(parents=True)
            machines[name] = Machine(
                home, (*host.enter, f"--mount=/proc/{mounts.pid}/ns/mnt", "env", "-C", str(home))
            )
            known = {"localhost": "127.0.0.1"} | {each.name: each.address for each in network.hosts.values()}
            lines = [f"{address} {other}\n" for other, address in (known | {name: "127.0.1.1"}).items()]
            machines[name].run(_SET_UP, "".join(lines))
        yield machines

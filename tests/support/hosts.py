"""Turns empty machines into hosts on which a page's `ssh`, `scp` and `install.sh` work.

`stand_ins.sh` plays ssh, scp and systemctl. To save time, the hosts share one /opt/raftkv, the folder `opt`, and find
the wheel's dependencies installed.
"""

from __future__ import annotations

import os
import shlex
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from raftkv_testing.deployment import DEADLINE_S
from tests.support.machines import PATIENT, Machine, empty_machines

__all__ = ["admin_and_hosts", "admin_environ", "destroy", "on_host"]

_UNHURRIED = f"""raftkv() {{
    [ "$1" = doctor ] || {{ command raftkv "$@"; return; }}
    local end=$((SECONDS + {DEADLINE_S - 30:.0f}))
    until command raftkv doctor >/dev/null 2>&1 || ((SECONDS > end)); do sleep 1; done
    command raftkv doctor
}}
unset BASH_ENV
"""
"""The reader gives new nodes time to start."""


@contextmanager
def admin_and_hosts(folder: Path, hosts: Sequence[str]) -> Iterator[dict[str, Machine]]:
    """Yield the hosts and the machine `admin`. Afterwards, stop the services that were started."""
    with empty_machines(folder, ["admin", *hosts]) as machines:
        _prepare(folder, [machines[host] for host in hosts])
        try:
            yield machines
        finally:
            services = [service for host in hosts for service in _service(machines[host])]
            for service in services:
                service.terminate()
            _gone, alive = psutil.wait_procs(services, DEADLINE_S)
            assert not alive


def admin_environ(folder: Path) -> dict[str, str]:
    """Return the variables with which the admin's shell reaches the hosts."""
    (folder / "bashrc").write_text(_UNHURRIED)
    path = f"{folder / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {"PATH": path, "MACHINES": str(folder), "BASH_ENV": str(folder / "bashrc"), **PATIENT}


def on_host(machine: Machine, script: str) -> str:
    """Run commands as ssh would."""
    return machine.run(f"sh {shlex.quote(f'{machine.home}.enter')} sh -ec {shlex.quote(script)}")


def destroy(*machines: Machine) -> None:
    """Kill the nodes of these hosts, and delete their data."""
    services = [service for machine in machines for service in _service(machine)]
    processes = [each for service in services for each in (service, *service.children(recursive=True))]
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(processes, DEADLINE_S)
    for machine in machines:
        machine.run("rm -rf /var/lib/raftkv/* service.pid")


def _service(machine: Machine) -> list[psutil.Process]:
    with suppress(FileNotFoundError, psutil.NoSuchProcess):
        return [psutil.Process(int((machine.home / "service.pid").read_text()))]
    return []


def _prepare(folder: Path, hosts: Sequence[Machine]) -> None:
    for name in ("bin", "opt", "dependencies"):
        (folder / name).mkdir()
    for name in ("ssh", "scp", "systemctl"):
        (folder / "bin" / name).symlink_to(Path(__file__).with_name("stand_ins.sh"))
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if "raftkv" not in path.name and not path.name.startswith("pip"):
            (folder / "dependencies" / path.name).symlink_to(path)
    environ = {
        "PATH": f"{folder / 'bin'}:/usr/sbin:/usr/bin:/sbin:/bin",
        "PYTHON": sys.executable,
        "PYTHONPATH": folder / "dependencies",
        "PIP_NO_INDEX": "1",
        **PATIENT,
    }
    for machine in hosts:
        machine.run(f"mkdir /opt/raftkv; mount --bind {shlex.quote(str(folder / 'opt'))} /opt/raftkv")
        variables = [f"{name}={value}" for name, value in (environ | {"HOME": machine.home}).items()]
        Path(f"{machine.home}.enter").write_text(f'exec {shlex.join([*machine.enter, "env", "-i", *variables])} "$@"')

"""Runs PostgreSQL under Patroni."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_ports
from tools.testing.needs import postgresql_programs

NOT_ROOT = ("unshare", "--user", "--map-user=65534", "--map-group=65534")
"""PostgreSQL refuses to run as root. Under this prefix it is `nobody`, and can still use the test's files."""


class Postgres:
    """One Patroni with its PostgreSQL."""

    def __init__(self, folder: Path, clients: Path, hosts: list[str], **options: object) -> None:
        folder.mkdir()
        self._folder, self._clients = folder, clients
        self._api_port, self._port = free_ports(2)
        self._process: subprocess.Popen[bytes] | None = None
        api, address = (f"127.0.0.1:{port}" for port in (self._api_port, self._port))
        config = {
            "scope": "demo",
            "name": folder.name,
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"hosts": hosts, **options},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9, "postgresql": {"use_pg_rewind": True}},
                "initdb": [{"auth": "trust"}, {"encoding": "UTF8"}, "no-sync"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(folder / "data"),
                "bin_dir": str(postgresql_programs()),
                "pgpass": str(folder / "pgpass"),
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
                "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB", "fsync": "off"},
            },
        }
        (folder / "patroni.yml").write_text(json.dumps(config))

    def start(self) -> None:
        environ = {**os.environ, "HOME": str(self._folder), "LC_ALL": "C"}
        with (self._folder / "output.log").open("ab") as log:
            command = [*NOT_ROOT, self._clients / "bin" / "patroni", "patroni.yml"]
            self._process = subprocess.Popen(command, cwd=self._folder, env=environ, stdout=log, stderr=log)

    def reload_with(self, **options: object) -> None:
        """Change options for etcd, and wait until Patroni has reloaded them."""
        assert self._process is not None
        file, log = self._folder / "patroni.yml", self._folder / "output.log"
        config = json.loads(file.read_text())
        config["etcd3"] |= options
        file.write_text(json.dumps(config))
        logged = log.stat().st_size
        self._process.send_signal(signal.SIGHUP)
        wait_for(lambda: b"no action" in log.read_bytes()[logged:].partition(b"Reloading")[2], "the reload")

    def kill(self) -> None:
        """End Patroni and PostgreSQL at once, as a power cut would."""
        if self._process is None:
            return
        doomed = psutil.Process(self._process.pid).children(recursive=True)
        self._process.kill()
        self._process.wait()
        self._process = None
        with suppress(OSError, psutil.NoSuchProcess):  # PostgreSQL has not started
            postmaster = psutil.Process(int((self._folder / "data" / "postmaster.pid").read_text().split()[0]))
            if Path(postmaster.cwd()) == self._folder / "data":
                doomed += [postmaster, *postmaster.children()]
        for process in doomed:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(doomed, timeout=60)

    def is_(self, role: str) -> bool:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._api_port}/{role}", timeout=60):
                return True
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass  # it is starting
        return False

    def sql(self, statement: str) -> str | None:
        """Return the result; None if the statement failed."""
        command = [f"{postgresql_programs()}/psql", "-XqAt", "-h127.0.0.1", f"-p{self._port}", "-Upostgres"]
        done = subprocess.run([*command, "-c", statement], capture_output=True, text=True, check=False)
        return None if done.returncode else done.stdout.strip()


@contextmanager
def pair_at(folder: Path, clients: Path, hosts: list[str], **options: object) -> Iterator[tuple[Postgres, Postgres]]:
    """A primary and its replica, with a table that holds 1."""
    with ExitStack() as stack:
        first, second = (Postgres(folder / name, clients, hosts, **options) for name in ("first", "second"))
        for each, role in ((first, "primary"), (second, "replica")):
            stack.callback(each.kill)
            each.start()
            wait_for(lambda each=each, role=role: each.is_(role), f"the start of the {role}")
        first.sql("create table numbers as select 1 as number")
        wait_for(lambda: second.sql("select sum(number) from numbers") == "1", "replication")
        yield first, second


def check_replication(primary: Postgres, replica: Postgres) -> None:
    wait_for(lambda: replica.is_("replica"), "the return of the replica")
    assert primary.sql("insert into numbers values (2)") is not None
    wait_for(lambda: replica.sql("select sum(number) from numbers") == "3", "replication")
    assert (primary.is_("primary"), replica.is_("primary")) == (True, False)

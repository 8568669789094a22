"""From `raftkv init --backup` to `--restore` through a bucket: moto's server on loopback, with static credentials."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from plugins.backup.tests.conftest import no_cloud_variables  # noqa: F401 - a fixture of every test
from plugins.backup.tests.real_nodes import s3_port  # noqa: F401 - a fixture
from plugins.backup.tests.rig import write_credentials
from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_http_port
from tests.ops.init.folders import init
from tests.support.admin_env import read_admin_env
from tests.support.commands import RAFTKV, run_here
from tests.support.machines import PATIENT

pytestmark = pytest.mark.long

ADDRESS = "s3://bucket/prod"


@contextmanager
def serving(folder: Path) -> Iterator[Callable[..., bytes]]:
    """Run a trial's node, and yield a function that runs commands as its admin."""
    admin = read_admin_env(folder)
    command = [*RAFTKV, "serve", str(folder / "node1/raftkv.toml")]
    with subprocess.Popen(command, env=os.environ | PATIENT | admin) as node:
        try:
            wait_for(lambda: run_here("ls", environ=admin).returncode == 0, "the node")
            yield lambda *words: run_here(*words, environ=admin).stdout
        finally:
            node.terminate()


def test_restore_from_a_bucket_needs_only_key_and_credentials(s3_port: int, tmp_path: Path) -> None:  # noqa: F811
    """The restored cluster has the data, and goes on backing up beside the old one's objects."""
    with closing(HTTPConnection("127.0.0.1", s3_port)) as server:
        server.request("PUT", "/bucket")
        assert server.getresponse().status == 200
    common = ("--hosts=127.0.0.1", "--consensus=pysyncobj", f"--http-port={free_http_port(1)}")
    common += (f"--credentials-file={write_credentials(tmp_path, s3_port)}",)
    init(tmp_path / "old", "--backup", ADDRESS, *common)
    with serving(tmp_path / "old") as raftkv:
        assert raftkv("put", "key", "kept")
        wait_for(lambda: raftkv("backups", "now"), "a full backup")
    init(tmp_path / "new", "--restore", ADDRESS, "--key-file", tmp_path / "old/backup.key", *common)
    with serving(tmp_path / "new") as raftkv:
        assert raftkv("get", "key").strip() == b"kept"
        wait_for(lambda: raftkv("backups", "now"), "a full backup")
        assert [each["cluster"] for each in json.loads(raftkv("backups", "list", "--json"))] == ["new", "old"]

"""The test suites of etcd's clients pass against RaftKV, unchanged, except for the tests listed here.

Python's suites expect their server at localhost:2379. So each runs with its node in a network namespace of its own,
where nothing else can be reached.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree as ET

import pytest

from raftkv_testing.namespaces import Network
from tests.etcd.third_party import HERE, concurrency_tests
from tests.support.cluster import EtcdNode

pytestmark = [pytest.mark.install, pytest.mark.timeout(1_200)]

SIGNALS = "not run: it stops other processes, which it finds by name"
USERS = "not run: it turns logins on and off with etcdctl; here only the configuration does"
SNAPSHOT = "it opens the snapshot as a file of bbolt; test_etcdctl.py restores one"
ALARMS = "clients cannot raise alarms"
THREE_MEMBERS = "it wants three members with certain names; test_etcdctl.py lists the members of a cluster"
CANNOT_PASS = {
    "test_snapshot": SNAPSHOT,
    "test_create_alarm_all_members": ALARMS,
    "test_create_alarm_specific_member": ALARMS,
    "test_list_alarms": ALARMS,
    "test_disarm_alarm": ALARMS,
}


class Suite(NamedTuple):
    """`left_out` are not run. `failing` must not pass, so that the list stays true. Both give the reason."""

    folder: str
    """Where to run pytest, below the clients' environment."""
    passing: int
    left_out: Mapping[str, str]
    failing: Mapping[str, str]
    options: tuple[str, ...] = ()


SUITES = {
    "etcd3gw": Suite(".", 39, {}, {}, ("--pyargs", "etcd3gw.tests")),
    "python-etcd3": Suite(
        "etcd3-0.12.0",
        73,
        {
            "test_etcd3.py::TestEtcd3::test_get_key_serializable": SIGNALS,
            "test_etcd3.py::TestEtcd3::test_get_prefix_serializable": SIGNALS,
            "test_etcd3.py::TestClient::test_user_pwd_auth": USERS,
        },
        {**CANNOT_PASS, "test_member_list": THREE_MEMBERS},
        ("-p", "few_examples"),
    ),
    "aetcd": Suite(
        "aetcd-1.0.0",
        85,
        {"integration/test_kv.py::test_get_key_with_serializable": SIGNALS, "integration/test_auth.py": USERS},
        {**CANNOT_PASS, "test_member_list": THREE_MEMBERS},
        ("--asyncio-mode", "auto"),
    ),
}
ENVIRON = {
    "PYTHONPATH": str(HERE),
    "PYTHONDONTWRITEBYTECODE": "1",
    "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python",  # python-etcd3's generated code is too old for the other
    "TEST_ETCD_VERSION": "v3.6",
}


@pytest.mark.needs("root", "packet_filters", "etcdctl", "safe_path")
@pytest.mark.parametrize("name", SUITES)
def test_python_etcd_client_suites_pass_except_for_known_failures(tmp_path: Path, clients: Path, name: str) -> None:
    """Exactly the listed tests fail."""
    suite, report = SUITES[name], tmp_path / "report.xml"
    command = [clients / "bin" / "python", "-m", "pytest", "-v", "--tb=short", "-p", "no:cacheprovider"]
    command += [f"--junitxml={report}", "--rootdir=.", *suite.options]
    command += [f"--deselect=tests/{test}" for test in suite.left_out]
    with Network(["host"]) as network:
        host = network.hosts["host"]
        options = {"cluster.settings.tick_ms": 250}  # the suites expect leases to end within half a second
        with EtcdNode(tmp_path / "node", etcd_port=2379, netns=host.netns, options=options).started():
            environ = {"PATH": os.environ["PATH"], **ENVIRON}
            subprocess.run([*host.enter, *command], cwd=clients / suite.folder, env=environ, check=False)
    cases = list(ET.parse(report).iter("testcase"))
    not_passed = {case.get("name") for case in cases if {part.tag for part in case} & {"failure", "error", "skipped"}}
    assert not_passed == suite.failing.keys()
    assert len({(case.get("classname"), case.get("name")) for case in cases}) - len(not_passed) == suite.passing


@pytest.mark.needs("go")
def test_upstream_tests_of_etcds_go_concurrency_package_pass(tmp_path: Path, cluster: list[EtcdNode]) -> None:
    """Sessions, locks, elections and software transactions, with the examples, on three nodes."""
    command = [concurrency_tests(tmp_path), "-test.v", "-test.timeout=10m"]
    done = subprocess.run(command, env={"SERVER": cluster[1].url}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall(r"(?m)^--- (\w+)", done.stdout) == ["PASS"] * 10, done.stdout

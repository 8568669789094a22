"""Does what `raftkv doctor` says, on real nodes with a client that keeps writing. Afterwards the doctor must be
content, and every acknowledged write must be there."""

from __future__ import annotations

import itertools
import os
import re
import shlex
import shutil
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from raftkv_server.node.storage.backup import read_members
from raftkv_testing.deployment import DEADLINE_S, Deployment, wait_for
from raftkv_testing.mounts import Mounts
from raftkv_testing.namespaces import Network
from raftkv_testing.ports import free_http_port
from tests.integration.planted import PLANTED
from tests.robustness.cluster import NAMES, Cluster
from tests.support.admin_env import read_admin_env
from tests.support.certificates import Authority
from tests.support.commands import RAFTKV, run_here, said_here
from tests.support.doctor import findings_of
from tests.support.machines import PATIENT
from tests.support.options import section, set_options

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

ENVIRON = {"RAFTKV_TRANSPORT__HTTP__WORKERS": "1"}


@pytest.fixture(params=["pysyncobj", "sidecar"])
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr("raftkv_client.health.node_checks.SYNC_S_MAX", 3_600)  # other tests share the disk
    return str(request.param)


def doctor(node: Deployment, *checks: str) -> dict[str, Any]:
    """Wait until exactly these checks need action."""
    return findings_of(checks, "--config", str(node.config), environ={}, with_notes=False)


def reaches_all_members(node: Deployment) -> bool:
    """A node that has just joined may not list any member yet."""
    return [member["reachable"] for member in node.status()["members"]] == [True] * len(NAMES)


def restart(cluster: Cluster, *nodes: Deployment) -> None:
    """Restart these nodes together."""
    for node in nodes:
        node.stop()
    cluster.start()


def follow(command: str, at: Deployment, **words: str) -> None:
    """Run a remedy's command at a management listener, with `words` for its capitals."""
    program, *arguments = (words.get(word.replace(":", "_"), word) for word in shlex.split(command))
    assert program == "raftkv"
    ended = run_here(*arguments, environ={"RAFTKV_MANAGEMENT_URL": f"http://127.0.0.1:{at.management_port}"})
    assert ended.returncode == 0, ended.stderr


@contextmanager
def losing_no_write(cluster: Cluster) -> Iterator[None]:
    acknowledged: list[str] = []
    ended = threading.Event()

    def write() -> None:
        for number in itertools.count():
            node = cluster.nodes[NAMES[number % len(NAMES)]]
            with suppress(OSError):
                if node.request("PUT", f"/v1/kv/w/{number}?timeout_s=1", b"1", timeout_s=2).status == 204:
                    acknowledged.append(f"w/{number}")
            if ended.wait(0.1):
                return

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_for(lambda: acknowledged, "a first write")
        yield
        count = len(acknowledged)
        wait_for(lambda: len(acknowledged) > count, "a last write")
    finally:
        ended.set()
        writer.join()
    assert cluster.differences() == []
    leader = cluster.leader()
    assert [key for key in acknowledged if leader.served("GET", f"/v1/kv/{key}").status != 200] == []


def with_certificates(cluster: Cluster, authority: Authority, **more: bool) -> None:
    for node in cluster.nodes.values():
        files = authority.issue(node.folder / "tls", [node.raft.rpartition(":")[0]])
        set_options(node, section(f"consensus.{cluster.engine}", **files, **more))


def test_doctor_finds_files_that_would_break_a_restart(tmp_path: Path, engine: str) -> None:
    """The open connections hide each of these faults, and the doctor's own connections leave them alone."""
    cluster, old, new = Cluster(tmp_path, engine=engine, environ=ENVIRON, audited=True), Authority(), Authority("new")
    with_certificates(cluster, old)
    with cluster.started(), losing_no_write(cluster):
        leader, (one, other) = cluster.leader(), cluster.followers()
        doctor(leader)
        wait_for(lambda: all(map(reaches_all_members, (leader, one, other))), "open connections between all members")

        new.issue(one.folder / "tls")  # a change of the authority that leaves one follower out
        for node in (leader, one):
            (node.folder / "tls/authority.pem").write_bytes(old.pem + new.pem)
        found = doctor(leader, "links")["links"]
        assert {found["node_id"], re.findall(r"connection to (\w+)", found["summary"])[0]} == {
            one.node_id,
            other.node_id,
        }
        assert "tls_authority_file" in found["remedy"]
        assert reaches_all_members(one)
        (other.folder / "tls/authority.pem").write_bytes(old.pem + new.pem)
        doctor(leader)

        (tmp_path / "next").write_text("the next secret of the cluster")
        set_options(one, {"cluster.secret_file": tmp_path / "next"})
        assert "two rounds" in doctor(other, "links")["links"]["remedy"]
        set_options(one, {"cluster.previous_secret_file": tmp_path / "secret"})
        doctor(other)
        set_options(one, section("cluster", previous_secret_file=None, secret_file=tmp_path / "secret"))

        (other.folder / "tls/key.pem").rename(tmp_path / "key")
        assert "tls_key_file cannot be read" in doctor(one, "restart", "certificates")["restart"]["summary"]
        (tmp_path / "key").rename(other.folder / "tls/key.pem")

        (one.folder / "audit.jsonl").unlink()
        (one.folder / "audit.jsonl").symlink_to("/dev/full")
        assert leader.served("PUT", "/v1/kv/heavy/key", b"1").status == 204
        assert doctor(leader, "audit_log")["audit_log"]["node_id"] == one.node_id
        (one.folder / "audit.jsonl").unlink()
        doctor(leader)
        assert '"event": "lines_lost", "lines": 1' in (one.folder / "audit.jsonl").read_text()

        for node in (leader, one):
            restart(cluster, node)
        doctor(other)


def test_doctor_advice_fixes_waiting_failed_and_diverged_members(tmp_path: Path, engine: str) -> None:
    """The test runs from the first node's start to two replacements, which need no change of any file."""
    (tmp_path / "sitecustomize.py").write_text(PLANTED)
    cluster = Cluster(tmp_path, engine=engine, environ={**ENVIRON, "PYTHONPATH": str(tmp_path)})
    first, second, third = cluster.nodes.values()
    try:
        for node in (first, second):
            node.start(wait=False)
        outside = {"RAFTKV_URL": f"http://127.0.0.1:{first.port}"}
        waits = ("quorum", "not_ready", "waiting")
        wait_for(
            lambda: "for node3 to" in findings_of(waits, environ=outside)["not_ready"]["summary"], "node2's answer"
        )
        assert "waiting for node3 to respond" in first.request("GET", "/readyz").body.decode()
        assert first.request("GET", "/v1/kv/a?timeout_s=0.2").status == 503
    except BaseException:
        cluster.each(Deployment.clean_up)
        raise

    def backed_up_members() -> list[str]:
        assert said_here("backup", tmp_path / "backup", "--force", "--config", first.config).returncode == 0
        return read_members(tmp_path / "backup")

    with cluster.started(), losing_no_write(cluster):
        doctor(first)
        third.kill_all()
        assert doctor(first, "member_away", "spare_members")["member_away"]["remedy"].startswith("Start it")
        cluster.start()
        doctor(first)

        (second.data / "run/damaged").touch()
        assert first.served("PUT", "/v1/kv/damaged", b"value").status == 204
        command = wait_for(lambda: doctor(first, "digests")["digests"]["command"], "a majority at the same entry")
        second.stop()
        new = cluster.renew("node2")
        new.start(wait=False)
        follow(f"{command} {new.raft}", first, NEW_ID=new.node_id)
        doctor(first)

        third.kill_all()
        follow("raftkv members remove node3", first)
        command = doctor(first, "spare_members")["spare_members"]["command"]
        new = cluster.renew("node3")
        new.start(wait=False)
        follow(command, first, NEW_ID=new.node_id, HOST_PORT=new.raft)
        doctor(first)
        members = sorted(node.node_id for node in cluster.nodes.values())
        wait_for(lambda: backed_up_members() == members, "a backup that names no former member")


@pytest.mark.needs("root", "namespaces", "packet_filters")
def test_doctor_advice_fixes_an_unprotected_or_blocked_peer_network(tmp_path: Path, engine: str) -> None:
    """The cases are a first secret, TLS between the members, and a firewall between two followers."""
    with Network(NAMES) as network:
        cluster = Cluster(tmp_path, engine=engine, network=network, environ=ENVIRON)
        first, *_others = nodes = list(cluster.nodes.values())
        for node in nodes:
            set_options(node, {"cluster.secret_file": None, "node.raft_insecure": True})
        with cluster.started(), losing_no_write(cluster):
            found = doctor(first, "open_listener", "clear_text")
            assert "restart all nodes together" in found["open_listener"]["remedy"]
            assert said_here(*found["open_listener"]["command"].split()[1:], tmp_path / "first").returncode == 0
            for node in nodes:
                set_options(node, {"cluster.secret_file": tmp_path / "first"})
            assert "all nodes together" in doctor(first, "open_listener", "clear_text", "links")["links"]["remedy"]
            restart(cluster, *nodes)

            assert "tls_accept_clear_text = true" in doctor(first, "clear_text")["clear_text"]["remedy"]
            with_certificates(cluster, Authority(), tls_accept_clear_text=True)
            for node in nodes:
                restart(cluster, node)
            doctor(first, "configuration")
            for node in nodes:
                set_options(node, {f"consensus.{engine}.tls_accept_clear_text": None})
                restart(cluster, node)
            doctor(first)

            leader, (one, other) = cluster.leader(), cluster.followers()
            network.cut(cluster.machine(one), cluster.machine(other))
            assert "firewalls" in doctor(leader, "links")["links"]["remedy"]
            network.heal()
            doctor(leader)


def test_suggested_fix_repairs_members_restored_from_different_backups(tmp_path: Path, engine: str) -> None:
    """Two of the members stop, and following their error message yields a working cluster."""
    with Cluster(tmp_path, engine=engine, environ=ENVIRON).started() as cluster:
        first, *others = nodes = list(cluster.nodes.values())
        for node in nodes:
            assert node.served("PUT", "/v1/kv/night", node.node_id.encode()).status == 204
            assert said_here("backup", tmp_path / f"{node.node_id}.backup", "--config", node.config).returncode == 0

        def restore(backups: list[str]) -> None:
            cluster.each(Deployment.kill_all)
            for node, backup in zip(nodes, backups, strict=True):
                shutil.rmtree(node.data)
                assert said_here("restore", tmp_path / f"{backup}.backup", "--config", node.config).returncode == 0
                node.start(wait=False)

        restore(list(NAMES))
        stopped = wait_for(lambda: [node for node in nodes if node.process.poll() is not None], "a refusal")[0]
        assert stopped.process.wait(DEADLINE_S) == 6
        assert "stop all members, move their data directories aside" in stopped.output()
        restore(3 * ["node3"])
        cluster.wait_whole()
        doctor(first)
        assert others[0].served("GET", "/v1/kv/night").body == b"node3"


@pytest.mark.needs("root", "namespaces")
def test_doctor_advice_fixes_the_findings_of_a_single_node(tmp_path: Path) -> None:
    """An open listener, clear text, the ends of a certificate and a token, and a risky setting. Its note stays."""
    with Network(["host"]) as network:
        node = Deployment(tmp_path, storage="lmdb", netns=network.hosts["host"].netns, environ=ENVIRON)
        set_options(
            node, {**section("transport.http", bind=f"0.0.0.0:{node.port}", insecure=True), "log.sync": False}
        )
        local = ("--config", str(node.config))
        with node.started():
            assert node.served("PUT", "/v1/kv/key", b"kept").status == 204
            found = doctor(node, "open_listener", "clear_text", "configuration")
            add_admin = found["open_listener"]["command"].replace("NAME", "boss").split()[1:]
            assert said_here(*add_admin, "--expires", "2d", *local).returncode == 0
            authority, hosts = Authority(), ["127.0.0.1", "localhost"]
            files = authority.issue(tmp_path / "tls", hosts, days=3)
            tls = {"tls_cert_file": files["tls_certificate_file"], "tls_key_file": files["tls_key_file"]}
            set_options(node, {**section("transport.http", insecure=None, access="names", **tls), "log.sync": None})
            node.stop()
            node.start(wait=False)

            found = doctor(node, "certificates", "admin_token")
            assert said_here(*found["admin_token"]["command"].replace("NAME", "deputy").split()[1:], *local).stdout
            authority.issue(tmp_path / "tls", hosts)
            assert findings_of(["spare_members"], *local, environ={})["spare_members"]["severity"] == "note"
            assert '"keys": 1' in said_here("doctor", "--json", *local).stdout


def test_doctor_advice_renews_expiring_certificates(
    tmp_path: Path, engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the renewal, the same processes show the new ones, to clients and to each other."""
    folder, hosts, port = tmp_path / "trial", [f"127.0.0.{number}" for number in (2, 3, 4)], free_http_port(1)
    with monkeypatch.context() as patched:
        patched.setattr("raftkv_ops.init.certificates.NODE_LIFETIME", timedelta(days=3))
        said_here("init", folder, "--hosts", ",".join(hosts), "--consensus", engine, "--http-port", str(port))
    admin = read_admin_env(folder)

    def processes() -> list[str]:
        return [(folder / name / "data/run/node.pid").read_text() for name in NAMES]

    with ExitStack() as stack:
        for name in NAMES:
            serve = [*RAFTKV, "serve", folder / name / "raftkv.toml"]
            stack.callback(stack.enter_context(subprocess.Popen(serve, env=os.environ | PATIENT)).terminate)
        command = findings_of(["certificates"], environ=admin, with_notes=False)["certificates"]["command"]
        assert run_here("put", "key", "kept", environ=admin).returncode == 0
        before = processes()
        assert said_here(*(folder if word == "FOLDER" else word for word in command.split()[1:])).returncode == 0
        findings_of([], environ=admin, with_notes=False)
        for name, host in zip(NAMES, hosts, strict=True):
            shown = ssl.get_server_certificate((host, port))
            assert shown.split() == (folder / name / "node.pem").read_text().split()
        assert (processes(), run_here("get", "key", environ=admin).stdout.strip()) == (before, b"kept")


@pytest.mark.sidecar
def test_doctor_finds_a_log_directory_that_was_moved(tmp_path: Path) -> None:
    """The running program goes on with its open files."""
    node = Deployment(tmp_path, storage="lmdb", consensus="sidecar", environ=ENVIRON)
    with node.started():
        assert node.served("PUT", "/v1/kv/key", b"kept").status == 204
        log = node.data / "consensus/raft"
        moved = log.rename(log.with_name("moved"))
        assert f"the data files in {log} are gone" in doctor(node, "restart")["restart"]["summary"]
        moved.rename(log)
        doctor(node)
        node.stop()
        node.start()
        assert node.served("GET", "/v1/kv/key").body == b"kept"


@pytest.mark.needs("root", "loop_devices", "mount")
def test_full_disk_finding_clears_when_space_is_freed(tmp_path: Path, engine: str) -> None:
    """Another program fills a follower's disk, and gives the space back."""
    with Mounts() as mounts:
        cluster = Cluster(tmp_path, engine=engine, mounts=mounts, environ=ENVIRON)
        with cluster.started(), losing_no_write(cluster):
            leader, (full, _other) = cluster.leader(), cluster.followers()
            outside = {"RAFTKV_URL": f"http://127.0.0.1:{leader.port}"}
            filler = cluster.disks[cluster.machine(full)].seen / "others"
            with filler.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(filler).free - (8 << 20))

            def finding_with_node() -> Any:
                """The others may raise the alarm just after the full member has sent its status."""
                found = findings_of(["disk_space"], environ=outside, with_notes=False)["disk_space"]
                return found if found["node_id"] else None

            found = wait_for(finding_with_node, "a status that shows the full disk")
            # The store is far smaller than the missing space, so deleting keys would not help.
            assert (found["node_id"], found["remedy"]) == (full.node_id, "Give that node more space")
            filler.unlink()
            findings_of([], environ=outside, with_notes=False)


def test_doctor_advice_recovers_from_quorum_loss(tmp_path: Path, engine: str) -> None:
    """The surviving member continues alone, with the data that it had."""
    with Cluster(tmp_path, engine=engine, environ=ENVIRON).started() as cluster:
        survivor, gone = cluster.leader(), cluster.followers()
        assert survivor.served("PUT", "/v1/kv/key", b"kept").status == 204
        for node in gone:
            node.kill_all()
        assert (
            "run `raftkv recover` there" in doctor(survivor, "quorum", "member_away", "not_ready")["quorum"]["remedy"]
        )
        survivor.stop()
        assert said_here("recover", "--config", survivor.config, "--force-new-cluster", "--yes").returncode == 0
        survivor.start()
        doctor(survivor)
        assert survivor.served("GET", "/v1/kv/key").body == b"kept"

"""Follows the manual's recovery procedures on real nodes, and then looks for every acknowledged write."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from contextlib import ExitStack, closing

import pytest

from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_http_port
from tests.support.admin_env import read_admin_env
from tests.support.cluster import PATIENCE_S, Nodes, form_cluster, leader_of, start_all
from tests.support.commands import RAFTKV, run_here, said_here
from tests.support.doctor import findings_of
from tests.support.machines import PATIENT

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

ENGINES = ["pysyncobj", "sidecar"]


@pytest.fixture(params=ENGINES)
def nodes(request, tmp_path):
    with closing(Nodes(tmp_path, request.param)) as made:
        yield made


def run(*words):
    return said_here(*words, check=True)


def url(node):
    return f"http://127.0.0.1:{node.port}"


def keys_of(node):
    return run("ls", "--url", url(node)).stdout.split()


def stop(*nodes):
    for node in nodes:
        node.stop()


def recover(node):
    run("recover", "--config", node.config, "--force-new-cluster", "--yes")
    node.start()


def log_end(node):
    ended = run("recover", "--config", node.config, "--json")
    assert "terms do not count after a rollback" in ended.stderr
    facts = json.loads(ended.stdout)
    return facts["log_term"], facts["log_index"]


def test_writes_of_both_sides_survive_the_return_of_a_member_that_missed_a_rollback(nodes, tmp_path):
    """The returning member has the highest term, but the messages lead to the side that served last."""
    *rolled_back, absent = members = nodes.start_cluster("node1", "node2", "node3")
    absent.put("before", b"1")
    stop(*members)
    for node in rolled_back:
        shutil.copytree(node.data, tmp_path / f"{node.node_id}.snapshot")

    start_all(*members)
    high_term = absent.status()["term"] + 5
    while absent.status()["term"] < high_term:
        leader = leader_of(members)
        leader.stop()
        start_all(*members)
    absent.put("lost-by-rollback", b"1")
    # The absent member must lead once, to learn which entries the others have synced.
    run("members", "transfer", "node3", "--url", f"http://{absent.management}")
    absent.put("lost-by-rollback", b"1")
    wait_for(lambda: len({node.status()["revision"] for node in members}) == 1, "equal revisions")
    stop(absent, *rolled_back)

    for node in rolled_back:
        node.lose_disk()
        (tmp_path / f"{node.node_id}.snapshot").rename(node.data)
    start_all(*rolled_back)
    rolled_back[0].put("since-rollback", b"1")
    absent.start(wait=False)
    refused = wait_for(lambda: [node for node in rolled_back if node.process.poll() is not None], "an exit")[0]
    assert "on the newest of those that served clients last" in refused.output()
    for node in members:
        node.kill_all()

    chosen = max(rolled_back, key=log_end)
    assert log_end(absent) > log_end(chosen)
    recover(chosen)
    recover(absent)
    (export := tmp_path / "lost.ndjson").write_text(run("export", "lost-", "--url", url(absent)).stdout)
    run("import", export, "--url", url(chosen))
    assert keys_of(chosen) == ["before", "lost-by-rollback", "since-rollback"]


def test_salvage_saves_the_writes_of_a_single_node_with_a_corrupt_log(nodes, tmp_path):
    """The message names `salvage` before the backup. Writes and deletes since the backup all survive."""
    (node,) = nodes.start_cluster("node1")
    for key in ("before", "deleted"):
        node.put(key, b"in-the-backup")
    run("backup", backup := tmp_path / "backup", "--config", node.config)
    node.put("after", b"1")
    assert node.served("DELETE", "/v1/kv/deleted").status == 204
    node.stop()
    for file in node.data.rglob("*"):
        if file.is_file() and "storage" not in file.parts:
            file.write_bytes(file.read_bytes().replace(b"in-the-backup", b"in-the-backuq"))

    node.start(wait=False)
    assert node.ended() == 3
    assert node.output().index("raftkv salvage") < node.output().index("raftkv restore")

    run("salvage", rest := tmp_path / "rest.ndjson", "--config", node.config)
    node.data.rename(tmp_path / "aside")
    run("restore", backup, "--config", node.config)
    node.start()
    run("delete", "--all", "--url", url(node))
    run("import", rest, "--url", url(node))
    assert keys_of(node) == ["after", "before"]


def test_writes_survive_a_member_that_was_restored_from_another_backup(nodes, tmp_path):
    """The other two have no leader while one is down. The message says to start that one, and to keep all data."""
    (source,) = nodes.start_cluster("source")
    for day in ("monday", "tuesday"):
        source.put("day", day.encode())
        run("backup", tmp_path / day, "--config", source.config)
    source.stop()
    first, second, odd = members = nodes.make("node1", "node2", "node3")
    form_cluster(*members)
    for node, day in zip(members, ("tuesday", "tuesday", "monday"), strict=True):
        run("restore", tmp_path / day, "--config", node.config)
    for node in members:
        node.start(wait=False)

    assert odd.ended() == 6
    assert "If one of them is down, start it first" in odd.output()
    first.put("in-no-backup", b"1")
    second.stop()
    second.start()
    assert keys_of(second) == ["day", "in-no-backup"]


@pytest.mark.parametrize("engine", ENGINES)
def test_node_of_a_cluster_from_init_moves_to_another_address_by_a_replacement(tmp_path, engine):
    """The new node has a certificate for its address, and forms a majority with one of the old nodes."""
    folder = tmp_path / "trial"
    hosts = "127.0.0.2,127.0.0.3,127.0.0.4"
    run("init", folder, "--hosts", hosts, "--consensus", engine, "--http-port", str(port := free_http_port(1)))

    with ExitStack() as stack:

        def start(name):
            command = [*RAFTKV, "serve", folder / name / "raftkv.toml"]
            process = stack.enter_context(subprocess.Popen(command, env=os.environ | PATIENT))
            stack.callback(process.terminate)
            return process

        def put(key):
            environ = read_admin_env(folder)
            wait_for(lambda: run_here("put", key, "1", environ=environ).returncode == 0, key, PATIENCE_S)

        processes = {name: start(name) for name in ("node1", "node2", "node3")}
        put("before")
        run("init", folder, "--add", "127.0.0.20")
        run("init", folder, "--remove", "node3")
        start("node4")
        admin = read_admin_env(folder)
        replaced = run_here("members", "replace", "node3", "node4", f"127.0.0.20:{port + 8}", environ=admin)
        assert replaced.returncode == 0, replaced
        processes["node3"].terminate()
        findings_of([], environ=admin, with_notes=False)

        processes["node2"].terminate()
        processes["node2"].wait()
        put("after")
        assert run_here("ls", environ=admin).stdout.split() == [b"after", b"before"]

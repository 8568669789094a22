"""Services of a plugin file beside a real node."""

from contextlib import closing

import pytest

from raftkv_testing.deployment import Deployment, wait_for
from tests.support.cluster import Nodes

ENGINES = ("pysyncobj", "sidecar")
PLUGIN = """
import asyncio, os, time
from raftkv_core import ServicePlugin, commands, hookimpl
from raftkv_core.values import Finding

async def counts(store, settings):
    await store.tell_figures("counts", {"runs_total": 1})
    await store.tell_findings("counts", [Finding("my_check", "note", "it counts", "Nothing")])
    await store.propose(commands.add(b"runs", 1))
    await asyncio.Event().wait()

async def raises(store, settings):
    raise LookupError("planted")

async def blocks(store, settings):
    await store.propose(commands.put(b"blocks", b""))
    time.sleep(3600)

@hookimpl
def raftkv_register_service(register):
    for name in ("counts", "raises", "blocks"):
        register(ServicePlugin(name, f"jobs:{name}", leader_only=name == "counts"))
"""


def node_with(folder, *services):
    (folder / "jobs.py").write_text(PLUGIN)
    extra = f"workers = 1\n[plugins]\nfiles = ['jobs.py']\n[service]\nuse = {[*services]}"
    return Deployment(folder, storage="memory", extra=extra)


def summaries(node):
    return {finding["summary"] for finding in node.status()["findings"]}


@pytest.mark.long
def test_service_reports_status_and_restarts_after_a_kill(tmp_path):
    """Status and metrics show what it tells, and how its last process ended."""
    with node_with(tmp_path, "counts").started() as node:
        wait_for(lambda: node.request("GET", "/v1/kv/runs").body == b"1", "the first run")
        assert "it counts" in summaries(node)
        assert b"raftkv_node_figures_services_counts_runs_total 1" in node.request("GET", "/metrics").body
        node.kill("service")
        wait_for(lambda: node.request("GET", "/v1/kv/runs").body == b"2", "the second run")
        assert {"it counts", "the service counts exited with SIGKILL"} <= summaries(node)
        assert node.stop() == 0


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_leader_only_service_moves_with_leadership(tmp_path, engine):
    """Afterwards only the new leader shows the service's finding, and nobody a failure."""
    (tmp_path / "jobs.py").write_text(PLUGIN)
    options = {"plugins.files": [f"{tmp_path}/jobs.py"], "service.use": ["counts"]}
    with closing(Nodes(tmp_path, engine)) as nodes:
        three = nodes.start_cluster("node1", "node2", "node3", options=options)

        def running_at():
            """The leader, once the service runs there and nowhere else."""
            running = [node.node_id for node in three if "it counts" in summaries(node)]
            return running[0] if running == [three[0].leader()] else ""

        first = wait_for(running_at, "the service at the leader")

        def moved():
            if three[0].leader() == first:
                three[0].request("POST", "/v1/leader", port=three[0].management_port)
            return running_at() not in ("", first)

        wait_for(moved, "the service at the next leader")
        assert not [node for node in three if "the service counts exited" in str(summaries(node))]
        assert "no longer the leader, so the service stops" in nodes.all[first].output()


@pytest.mark.long
def test_failing_or_blocking_service_neither_crashes_nor_hangs_the_node(tmp_path):
    """One service raises at every start; the other blocks its event loop."""
    with node_with(tmp_path, "raises", "blocks").started() as node:
        pid = node.status()["pid"]
        wait_for(lambda: node.output().count("LookupError: planted") >= 3, "three failures")
        wait_for(lambda: node.request("GET", "/v1/kv/blocks").status == 200, "the other's start")
        assert ("the service raises failed with LookupError" in summaries(node), node.status()["pid"]) == (True, pid)
        assert node.stop() == 0
        assert "did not stop in time" not in node.output()

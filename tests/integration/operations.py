"""An operator's tasks on a cluster of real nodes, with any engine: bootstrap, joins, replacement, lost disks,
recovery, and finding a node with damaged data.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import ClassVar

import pytest

from raftkv_core.commands.row_encoding import row_hash
from raftkv_core.registry import Registry
from raftkv_server.cli.errors import ExitCode
from raftkv_server.fsm.storage.checksums import CheckedStorage
from raftkv_server.fsm.storage.meta import DIGEST_MASK, STATE_KEY, read_state
from raftkv_testing.deployment import wait_for
from tests.support.cluster import ClusterNode, Nodes
from tests.support.commands import raftkv
from tests.support.options import set_options

__all__ = ["Operations"]

RETRYABLE = (ExitCode.NOT_APPLIED, ExitCode.OUTCOME_UNKNOWN)


@pytest.mark.timeout(300)
class Operations:
    """Base class for an engine's own tests."""

    engine: ClassVar[str]

    @pytest.fixture
    def nodes(self, tmp_path: Path) -> Iterator[Nodes]:
        made = Nodes(tmp_path, self.engine)
        yield made
        made.close()

    def test_a_cluster_is_begun_once_and_a_lost_disk_is_replaced(self, nodes: Nodes) -> None:
        """As in the Compose file, every node lists all members and node1 bootstraps. It waits for the others. After
        losing its disk it begins no second cluster, and the remedy in its error works.
        """
        one, two, three = nodes.make("node1", "node2", "node3")
        one.configure(nodes.addresses(), bootstrap=True)
        for node in (two, three):
            node.configure(nodes.addresses())
        one.start(wait=False)
        two.start(wait=False)
        one.wait_for_output("bootstrap check: peer is not in a cluster yet")
        one.wait_for_output("waiting for all nodes in cluster.members to respond before bootstrapping")
        one.wait_for_output("if one was replaced or removed, correct cluster.members")
        three.start(wait=False)
        for node in (one, two, three):
            node.wait_ready()
        two.put("key", b"value")
        lease = two.request("GET", "/v1/kv/key?level=lease")  # at once, or never
        assert lease.status == (200 if "lease_reads" in two.status()["capabilities"] else 400), lease
        cluster_id = one.status()["cluster_id"]
        assert {node.status()["cluster_id"] for node in (two, three)} == {cluster_id}
        wait_for(lambda: all(each["lag"] == 0 and each["reachable"] for each in three.members().values()), "no lag")

        assert one.stop() == 0, one.output()
        one.lose_disk()
        one.start(wait=False)
        assert one.ended() == 3
        assert "raftkv members replace node1" in one.output()
        assert json.loads((one.data / "identity.json").read_text())["cluster_id"] == ""
        assert set(two.members()) == set(nodes.all)
        assert two.status()["cluster_id"] == cluster_id

        one.log.unlink()
        one.configure(nodes.addresses())
        one.start(wait=False)
        one.wait_for_output("node1 is a member with another data directory")
        wait_for(lambda: one.ready_status() == 503, "it serves nothing")
        wait_for(lambda: "members replace node1" in " ".join(one.status()["reasons"]), "the remedy in the status")
        assert one.stop() == 0, one.output()

        url = f"http://{three.management}"
        (four,) = nodes.make("node4")
        four.configure()
        four.start(wait=False)
        for _ in range(2):  # the command can be repeated
            replaced = raftkv("members", "replace", "node1", "node4", four.raft, "--url", url)
            assert replaced.returncode == 0, replaced.stderr
            assert "cluster.members" not in replaced.stdout
        four.wait_ready()
        assert four.get("key") == b"value"
        assert four.status()["cluster_id"] == cluster_id
        assert set(four.members()) == {"node2", "node3", "node4"}
        shown = raftkv("members", "list", "--json", "--url", url)
        assert {each["node_id"] for each in json.loads(shown.stdout)} == {"node2", "node3", "node4"}

        change("transfer", "node4", url)
        assert wait_for(lambda: three.leader() == "node4", "node4 leads")
        assert four.stop() == 0, four.output()  # a restart: it has its data and joins nothing
        two.put("later", b"2")
        four.start()
        assert four.get("later") == b"2"

        change("remove", "node4", url)
        assert four.stop() == 0, four.output()
        four.start(wait=False)
        wait_for(lambda: four.ready_status() == 503, "it serves nothing")
        wait_for(lambda: "the node was removed" in " ".join(four.status()["reasons"]), "the cause in the status")

    def test_nodes_join_one_that_began_alone(self, nodes: Nodes) -> None:
        """As in the first version, node1 bootstraps, and the others have JOIN_ADDR and start before it. Joining needs
        a token. Every node gets the earlier writes.
        """
        one, two, three = nodes.make("node1", "node2", "node3")
        token = one.folder / "token"
        token.write_text("secret-of-operators\n")
        with_token = {"node.join_token_file": token}
        one.configure(bootstrap=True, options={"transport.http.join_token_file": token})
        two.configure(join=one.management, options=with_token)
        three.configure(join=one.management)
        two.start(wait=False)
        two.wait_for_output("join request failed")
        one.start()
        one.put("before", b"1")
        two.wait_for_output("this node is a member now")
        three.start(wait=False)
        three.wait_for_output("requires a token")
        wait_for(lambda: three.ready_status() == 503, "it serves nothing")
        assert "requires a token" in " ".join(three.status()["reasons"])
        assert three.stop() == 0, three.output()
        three.configure(join=one.management, options=with_token)
        three.start(wait=False)
        three.wait_for_output("this node is a member now")
        for node in (two, three):
            node.wait_ready()
            assert node.get("before") == b"1"
        assert set(three.members()) == {"node1", "node2", "node3"}
        assert one.stop() == 0, one.output()
        two.put("after", b"2")
        assert three.get("after") == b"2"

    def test_nodes_that_list_each_other_join_one_that_starts_later(self, nodes: Nodes) -> None:
        """All have the same `join_addr`, so the first two ask themselves and each other while node1 is down."""
        one, *joining = made = nodes.make("node1", "node2", "node3")
        one.configure(bootstrap=True)
        for node in joining:
            node.configure(join=", ".join(each.management for each in made))
            node.start(wait=False)
        for node in joining:
            node.wait_for_output("this node knows no leader")

        one.start()
        for node in joining:
            node.wait_for_output("this node is a member now")
        assert set(one.members()) == {"node1", "node2", "node3"}

    def test_a_newcomer_with_the_wrong_secret_says_so(self, nodes: Nodes) -> None:
        """Its `/readyz` names the cause, whether it asks to join or an operator adds it."""
        one, joining, added = nodes.make("node1", "node2", "node3")
        one.configure(bootstrap=True)
        joining.configure(join=one.management)
        added.configure()
        for node in (one, joining, added):
            secret = node.folder / "secret"
            secret.write_text(f"the secret of {node.node_id} alone")
            set_options(node, {"cluster.secret_file": secret})
        one.start()
        for node in (added, joining):
            node.start(wait=False)
            wait_for(node.ready_status, "its listener")
            if node is added:
                url = f"http://{one.management}"
                refused = raftkv("members", "add", "node3", added.raft, "--timeout", "5", "--url", url)
                assert (refused.returncode, "the secrets differ" in refused.stderr) == (4, True), refused.stderr
            wait_for(lambda node=node: b"the secrets differ" in node.request("GET", "/readyz?verbose").body, "cause")

    def test_a_joining_node_is_let_in_after_a_restart_of_all(self, nodes: Nodes) -> None:
        """The node has its copy of the store but no vote yet when it and the leader are killed. It still becomes a
        member without help.
        """
        one, two = nodes.make("node1", "node2")
        one.configure(bootstrap=True)
        one.start()
        one.put("key", b"value")
        two.configure(join=one.management)
        two.start(wait=False)
        two.wait_for_output("recorded the cluster id and history id")
        for pid in one.pids():
            os.kill(pid, signal.SIGSTOP)
        wait_for(lambda: two.ready_status() and two.status()["applied_index"], "the copy of the store")
        for node in (one, two):
            node.kill_all()
        for node in (one, two):
            node.start(wait=False)
        one.wait_ready()
        wait_for(lambda: one.members().get("node2", {}).get("role") in ("follower", "leader"), "a member")
        two.wait_ready()
        assert two.get("key") == b"value"

    def test_a_backup_is_restored_into_a_cluster(self, nodes: Nodes) -> None:
        """Members that are restored from the same backup serve its data. A member that was forgotten names a remedy,
        which works.
        """
        (old,) = nodes.make("old")
        old.configure(bootstrap=True)
        old.start()
        old.put("key", b"value")
        backup = old.folder / "backup"
        made = raftkv("backup", backup, "--config", old.config)
        assert made.returncode == 0, made.stderr
        assert old.stop() == 0, old.output()

        del nodes.all["old"]
        one, two, three = nodes.make("node1", "node2", "node3")
        for node in (one, two, three):
            node.configure(nodes.addresses(), bootstrap=node is one)
        for node in (one, two):
            restored = raftkv("restore", backup, "--config", node.config)
            assert restored.returncode == 0, restored.stderr
            assert "node3 too" in restored.stdout
            assert ("change nothing here" in restored.stdout) == (node is two)
        for node in (one, two, three):
            node.start(wait=False)
        assert three.ended() == 6
        assert "run `raftkv restore` here too" in three.output()
        one.wait_ready()
        one.put("later", b"2")
        restored = raftkv("restore", backup, "--config", three.config)
        assert restored.returncode == 0, restored.stderr
        three.start()
        assert (three.get("key"), three.get("later")) == (b"value", b"2")
        assert three.stop() == 0, three.output()
        refused = raftkv("restore", backup, "--config", three.config)
        assert (refused.returncode, "holds data" in refused.stderr) == (3, True), refused.stderr

    def test_the_newest_node_is_recovered_when_all_went_back(self, nodes: Nodes) -> None:
        """After disk snapshots of different moments, the older nodes exit and stay out. The newest says why, and the
        command that it names works."""
        *older, newest = nodes.start_cluster("node1", "node2", "node3")
        for node in older:
            node.kill_all()
            shutil.copytree(node.data, node.folder / "snapshot", ignore=shutil.ignore_patterns("*.sock"))
            node.start()
        change("transfer", newest.node_id, f"http://{newest.management}")
        for node in (*older, *older):
            node.put("key", b"newest")
        for node in older:
            node.kill_all()
            node.lose_disk()
            (node.folder / "snapshot").rename(node.data)
        assert newest.stop() == 0, newest.output()
        newest.start(wait=False)
        wait_for(lambda: newest.ready_status() == 503, "it serves nothing")
        for node in older:
            node.start(wait=False)
            assert node.ended() != 0
            node.log.unlink()
            node.start(wait=False)
            assert node.ended() == 3
            assert f"{node.node_id} lacks committed entry" in node.output()
        url = f"http://127.0.0.1:{newest.port}"
        wait_for(lambda: raftkv("doctor", "--json", "--url", url).stdout.count('"rolled_back"') == 2, "both findings")
        assert newest.stop() == 0, newest.output()
        for node in (newest, older[0]):  # a refused node may be all that is left
            done = raftkv("recover", "--config", node.config, "--force-new-cluster", "--yes")
            assert done.returncode == 0, done.stderr
            node.start()
        assert newest.get("key") == b"newest"

    def test_one_node_is_recovered_when_the_majority_is_lost(self, nodes: Nodes) -> None:
        """The recovered node has every entry of its log, acknowledged or not. Old members are refused, and new ones
        join. Recovery cannot happen by accident.
        """
        one, two, three = nodes.make("node1", "node2", "node3")
        for node in (one, two, three):
            node.configure(nodes.addresses(), bootstrap=node is one)
            node.start(wait=False)
        for node in (one, two, three):
            node.wait_ready()
        one.put("acknowledged", b"1")
        leader = nodes.all[one.leader()]
        left, gone = [node for node in (one, two, three) if node is not leader], leader
        bounded = "/v1/kv/acknowledged?level=stale&max_lag_ms=200&timeout_s=1"
        wait_for(lambda: left[0].request("GET", bounded).body == b"1", "a bounded read of a follower")
        # Until its storage first shows the data, a node without a majority answers `no_data`.
        wait_for(lambda: leader.request("GET", bounded).body == b"1", "a bounded read of the leader")
        for node in left:
            node.kill_all()
        before = leader.status()["figures"]["consensus"]["last_index"]
        answer = leader.request("PUT", "/v1/kv/unknown?timeout_s=0.5", b"2")
        assert answer.status in (503, 504), answer
        after = leader.status()["figures"]["consensus"]["last_index"]
        logged = answer.json()["outcome"] == "unknown" and after > before
        wait_for(lambda: leader.request("GET", bounded).status == 503, "a refusal")
        refusal = leader.request("GET", bounded).json()
        assert refusal["code"] == "too_far_behind", refusal
        assert leader.request("GET", "/v1/kv/acknowledged?level=stale").body == b"1"
        running = raftkv("recover", "--config", gone.config, "--force-new-cluster", "--yes")
        assert (running.returncode, "in use by process" in running.stderr) == (3, True)
        gone.kill_all()
        for options, said in (((), "--force-new-cluster"), (("--force-new-cluster",), "--yes")):
            refused = raftkv("recover", "--config", gone.config, *options)
            assert (refused.returncode, said in refused.stderr) == (2, True), refused.stderr
            assert "revision" in refused.stderr
        done = raftkv("recover", "--config", gone.config, "--force-new-cluster", "--yes")
        assert done.returncode == 0, done.stderr
        assert "writes that it lacks are lost" in done.stderr
        gone.start()
        assert gone.get("acknowledged") == b"1"
        if logged:
            assert gone.get("unknown") == b"2"
        assert set(gone.members()) == {gone.node_id}
        assert gone.status()["revision"] > 1 << 32

        old = left[0]
        old.start(wait=False)
        old.wait_for_output("this cluster's epoch is not")
        gone.put("new", b"3")
        assert set(gone.members()) == {gone.node_id}
        assert old.stop() == 0, old.output()
        (four,) = nodes.make("node4")
        four.configure(join=gone.management)
        four.start(wait=False)
        four.wait_for_output("this node is a member now")
        four.wait_ready()
        assert (four.get("acknowledged"), four.get("new")) == (b"1", b"3")
        assert set(four.members()) == {gone.node_id, "node4"}

    @pytest.mark.timeout(600)
    def test_a_node_whose_data_differs_is_found(self, nodes: Nodes) -> None:
        """One node has another row, and a digest that fits it, so its scrub passes and nothing is overwritten. The
        next comparison names that node. It then serves nothing that may be wrong, never leads and says why, also
        after a restart.
        """
        made = nodes.start_cluster("node1", "node2", "node3")
        made[0].put("victim", b"as it was")
        bad = nodes.all[made[0].leader()]
        sound, other = [node for node in made if node is not bad]
        assert bad.stop() == 0, bad.output()
        change_row(bad.data / "storage", b"victim")
        bad.start()
        bad.wait_ready()

        found = threading.Event()
        with ThreadPoolExecutor(4 * len(made)) as pool:
            writers = [pool.submit(write_until, found, node) for node in 4 * made]
            try:
                wait_for(lambda: bad.status()["figures"]["digests"]["faulty"], "a comparison", 400.0)
            finally:
                found.set()
            for writer in writers:
                writer.result()
        assert f"({bad.node_id}) differs from that of a majority" in " ".join(bad.status()["reasons"])
        assert bad.ready_status() == 503
        for node in (sound, other):
            alarm = wait_for(lambda node=node: node.status()["alarms"], "an alarm")
            assert f"the data of {bad.node_id} differs" in alarm[0]
            wait_for(lambda node=node: node.ready_status() == 200, f"{node.node_id} is ready")
        refused = bad.request("PUT", "/v1/kv/more", b"1")
        assert (refused.status, refused.json()["code"], refused.json()["outcome"]) == (503, "faulty", "not_applied")
        assert bad.request("GET", "/v1/kv/victim").status == 503
        assert bad.request("GET", "/v1/kv/victim?level=stale").status == 200
        backup = raftkv("backup", bad.folder / "backup", "--config", bad.config)
        assert (backup.returncode, "use another node" in backup.stderr) == (4, True), backup.stderr
        shown = raftkv("status", "--url", f"http://127.0.0.1:{sound.port}")
        assert f"the data of {bad.node_id} differs" in " ".join(shown.stdout.split())

        wait_for(lambda: sound.leader() != bad.node_id, "another node leads")
        asked = raftkv("members", "transfer", bad.node_id, "--timeout", "2", "--url", f"http://{sound.management}")
        assert asked.returncode != 0
        assert sound.leader() != bad.node_id
        assert bad.stop() == 0, bad.output()
        refused_recovery = raftkv("recover", "--force-new-cluster", "--yes", "--config", bad.config)
        assert refused_recovery.returncode == 3
        assert "differs from that of a majority" in refused_recovery.stderr
        bad.start(wait=False)
        bad.wait_for_output("this node is marked faulty")
        wait_for(lambda: bad.ready_status() == 503, "it is not ready")
        sound.put("later", b"2")
        assert other.get("later") == b"2"


def change(what: str, node_id: str, url: str) -> None:
    """Run `raftkv members`, and retry while there is no leader. An attempt with an unknown outcome may have
    succeeded.
    """
    codes: list[int] = []

    def changed() -> bool:
        done = raftkv("members", what, node_id, "--url", url)
        if "members would be reached" in done.stderr:  # a paused member counts as down
            return False
        is_made = ExitCode.OUTCOME_UNKNOWN in codes and "is not a member" in done.stderr
        assert done.returncode in (0, *RETRYABLE) or is_made, done
        codes.append(done.returncode)
        return done.returncode not in RETRYABLE

    wait_for(changed, f"{what} {node_id}", 120.0)


def write_until(over: threading.Event, node: ClusterNode) -> None:
    """Write one value after another. Each is an entry, and members compare digests every 1,024 entries."""
    with closing(HTTPConnection("127.0.0.1", node.port, timeout=60)) as connection:
        while not over.is_set():
            connection.request("PUT", f"/v1/kv/{node.node_id}", b"1")
            connection.getresponse().read()


def change_row(folder: Path, key: bytes) -> None:
    """Change a row together with its checksum and the digest, as a bug in apply might."""
    registry = Registry.discover()
    plugin = registry.storage("lmdb")
    storage = CheckedStorage(registry.load(plugin)(folder, registry.settings(plugin, {})))
    with storage.write() as txn:
        old, state = txn.get("kv", b"k" + key), read_state(txn)
        new = old[:-1] + bytes((old[-1] ^ 1,))
        state.kv_digest = (state.kv_digest - row_hash(key, old) + row_hash(key, new)) & DIGEST_MASK
        txn.put("meta", STATE_KEY, state.encode())
        txn.put("kv", b"k" + key, new)
        txn.commit()
    storage.sync()
    storage.close()

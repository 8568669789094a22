"""Real nodes with damaged stores: they refuse bad rows, repair themselves, and never make things worse."""

from __future__ import annotations

import json
import os
import re
import shutil
from contextlib import closing, suppress

import pytest

from raftkv_client import Client
from raftkv_testing.deployment import Deployment, wait_for
from tests.support.cluster import PATIENCE_S, Nodes
from tests.support.commands import raftkv, said_here
from tests.support.doctor import findings_of

GOOD = b"limit=1000;" + b"x" * 40
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
SHORT_LOG = {"log.keep_entries": 0, "log.keep_bytes": 0}
SIDECAR = pytest.param("sidecar", marks=pytest.mark.long)
on_both_engines = pytest.mark.parametrize("nodes", ["pysyncobj", SIDECAR], indirect=True)

PLANTED = """
import os, signal
from pathlib import Path
from raftkv_server.fsm.snapshots.snapshot import SnapshotInstaller
from raftkv_server.node.corruption import repair_files as files

def crashing(real):
    def step(*arguments):
        count = Path(os.environ["RAFTKV_RESOLVED"]).with_name("steps_left")
        if count.exists():
            left = int(count.read_text())
            count.write_text(str(left - 1))
            if not left:
                count.unlink()
                os.kill(os.getpid(), signal.SIGKILL)
        return real(*arguments)
    return step

for owner, name in (files, "sync"), (files.RepairFiles, "_rename"), (files.RepairFiles, "read_damage"), (
    files.RepairFiles, "clear_store"), (SnapshotInstaller, "finish"):
    setattr(owner, name, crashing(getattr(owner, name)))
"""
"""A `sitecustomize`: the node process dies before the step of a repair that a file in `run/` counts down to."""


@pytest.fixture
def nodes(request, tmp_path):
    with closing(Nodes(tmp_path, request.param)) as made:
        yield made


def start(nodes, *, storage="lmdb", options=None):
    """Return three members that have stored the key, the leader first."""
    made = nodes.make("node1", "node2", "node3", storage=storage)
    for node in made:
        settings = {**(options or {}), "security.audit_file": node.folder / "audit"}
        node.configure(nodes.addresses(), bootstrap=node is made[0], options=settings)
        node.start(wait=False)
    for node in made:
        node.wait_ready(PATIENCE_S)
    wait_for(lambda: made[0].status()["format"] == 10, "format 10")
    made[0].put("limit", GOOD)
    made[0].put("other", b"whole")
    assert [stored(node, "limit") for node in made] == [GOOD] * 3
    leader = made[0].leader()
    return sorted(made, key=lambda node: node.node_id != leader)


def stored(node, key):
    """Return the newest value once storage has it. A default read may take it from the write buffer."""
    value = node.get(key)
    assert node.served("GET", f"/v1/kv/{key}?level=stale").body == value
    return value


def store_file(node):
    return max([*node.data.glob("storage/*/data.mdb"), *node.data.glob("streams/state.stream")])


def flip(node):
    with store_file(node).open("r+b") as file:
        for found in re.finditer(GOOD, file.read()):
            os.pwrite(file.fileno(), b"9", found.start() + 6)


def zero(node, text=GOOD):
    with store_file(node).open("r+b") as file:
        for found in re.finditer(text, file.read()):
            os.pwrite(file.fileno(), bytes(PAGE_BYTES), found.start() // PAGE_BYTES * PAGE_BYTES)


def rename(node, old, new):
    """Overwrite the beginning of each copy of `old` in the store's file."""
    with store_file(node).open("r+b") as file:
        places = [found.start() for found in re.finditer(re.escape(old), file.read())]
        assert places
        for place in places:
            os.pwrite(file.fileno(), new, place)


def cut(node):
    os.truncate(store_file(node), min(2 * PAGE_BYTES, store_file(node).stat().st_size // 2))


def scrub_of(node):
    with suppress(OSError):
        return node.request("GET", "/v1/status").json().get("scrub", {})
    return {}


def answering(node):
    return [each for each in node.request("GET", "/v1/cluster").json()["members"] if each["answered"]]


def wait_for_state(node, state):
    wait_for(lambda: scrub_of(node).get("repair") == state, f"the state {state}", PATIENCE_S)


def scrub_now(node):
    wait_for(lambda: scrub_of(node)["state"] == "idle", "the end of the last scrub", PATIENCE_S)
    assert node.request("POST", "/v1/scrub").status == 204
    wait_for(lambda: scrub_of(node)["state"] == "idle", "the end of the scrub", PATIENCE_S)


def wait_repaired(node, value=GOOD):
    wait_for((node.data / "repaired").exists, "the repair", PATIENCE_S)
    wait_for(lambda: node.ready_status() == 200, "readiness", PATIENCE_S)
    assert node.get("limit") == value
    assert not {"damaged", "discarded", "faulty"} & {path.name for path in node.data.iterdir()}


def forget_repair(node):
    (node.data / "repaired").unlink()
    wait_for(lambda: scrub_of(node).get("repaired_s", 1) is None, "the end of the finding")


def url(*asked):
    return ",".join(f"http://127.0.0.1:{node.port}" for node in asked)


@on_both_engines
@pytest.mark.long
def test_corrupt_leader_returns_503_and_repairs_itself_at_most_once_a_day(nodes):
    """The client gets the value from the next node. Doctor and audit log report the repair."""
    leader, other, _third = start(nodes)
    flip(leader)
    answer = leader.request("GET", "/v1/kv/limit?level=stale")
    assert (answer.status, answer.json()["code"]) == (503, "faulty")
    with Client(url(leader, other)) as db:
        assert db.get("limit").value == GOOD
    wait_repaired(leader)
    assert "repair" in [json.loads(line)["event"] for line in (leader.folder / "audit").read_text().splitlines()]
    assert ("disk", "warning") in [(each["check"], each["severity"]) for each in leader.status()["findings"]]
    wait_for(lambda: len(answering(other)) == 3, "a new connection to the repaired member", PATIENCE_S)
    flip(leader)
    assert other.request("POST", "/v1/scrub").status == 204
    wait_for_state(leader, "blocked")
    wait_for(lambda: b"members replace" in leader.request("GET", "/readyz").body, "the remedy")


@pytest.mark.long
@on_both_engines
@pytest.mark.parametrize("storage", ["lmdb", "memory"])
def test_a_member_starts_on_a_damaged_file_and_repairs_it(nodes, storage):
    """Also if its log no longer begins with the members, and if it has missed entries that the others trimmed."""
    leader, _other, sick = start(nodes, storage=storage, options=SHORT_LOG)
    for damage in (flip, zero, cut):
        sick.stop()
        for _ in range(80 * (damage is zero)):
            leader.put("large", bytes(1 << 20))
            leader.get("other")
        damage(sick)
        sick.start(wait=False)
        wait_repaired(sick)
        forget_repair(sick)


@pytest.mark.long
@on_both_engines
def test_member_without_log_sync_repairs_a_corrupt_header(nodes):
    """The repair treats the store as LMDB's file, although the status does not claim `durable`."""
    _leader, _other, sick = start(nodes, options={"log.sync": False, "log.unsafe": True})
    sick.stop()
    with store_file(sick).open("r+b") as file:
        file.write(bytes(2 * PAGE_BYTES))
    sick.start(wait=False)
    wait_repaired(sick)


@pytest.mark.long
@on_both_engines
def test_running_member_repairs_itself_after_row_corruption_or_file_truncation(nodes):
    """It is one of two that run, so every write also needs its log."""
    leader, away, sick = start(nodes)
    away.stop()
    flip(sick)
    answer = sick.request("PUT", "/v1/kv/limit", b"new")
    assert answer.json()["outcome"] == "unknown"
    wait_repaired(sick, b"new")
    forget_repair(sick)
    cut(sick)
    leader.put("limit", b"newer")
    wait_repaired(sick, b"newer")


@pytest.mark.long
@on_both_engines
def test_member_without_a_store_votes_but_serves_no_request(nodes):
    """Its empty store does not say that a key is missing, and `recover` refuses it."""
    leader, other, sick = start(nodes)
    assert sick.request("GET", "/v1/kv/other?level=stale").body == b"whole"
    flip(sick)
    (sick.data / "repaired").touch()
    leader.put("limit", b"new")
    wait_for((sick.data / "damaged").exists, "the store to be set aside")
    wait_for_state(sick, "blocked")
    assert other.get("limit") == b"new"
    leader.stop()
    other.put("limit", b"newer")
    for path in ("/v1/kv/other?level=stale", "/v1/kv/other", "/v1/kv?level=stale", "/readyz"):
        assert sick.request("GET", path).status == 503, path
    assert [node.request("GET", "/v1/settings", port=node.management_port).status for node in (sick, other)] == [
        503,
        200,
    ]
    assert "finish-upgrade" not in said_here("doctor", "--config", sick.config).stdout
    sick.stop()
    assert "waits for its repair" in said_here("recover", "--force-new-cluster", "--yes", "-c", sick.config).stderr
    assert "waits for its repair" in said_here("shrink", "-c", sick.config).stderr
    (sick.data / "repaired").unlink()
    sick.start(wait=False)
    wait_repaired(sick, b"newer")


@pytest.mark.long
@on_both_engines
def test_a_repair_survives_a_kill_at_each_step(nodes, tmp_path, monkeypatch):
    """The supervisor restarts the node, which goes on."""
    (tmp_path / "sitecustomize.py").write_text(PLANTED)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    leader, _other, sick = start(nodes)
    count, step = sick.data / "run" / "steps_left", 0
    while not count.exists():
        count.write_text(str(step))
        flip(sick)
        assert sick.served("POST", "/v1/scrub").status == 204
        leader.put("step", b"%d" % step)
        wait_repaired(sick)
        assert sick.get("step") == b"%d" % step
        forget_repair(sick)
        step += 1
    assert step > 10


@pytest.mark.long
@on_both_engines
def test_corrupt_members_are_repaired_only_from_an_intact_one(nodes):
    """Without a whole member, only the bad key and backups are refused."""
    members = start(nodes)
    for node in members[:2]:
        flip(node)
    said_here("doctor", "--scrub", "--config", members[2].config)
    for node in members[:2]:
        wait_repaired(node)
        forget_repair(node)
    for node in members:
        node.stop()
        flip(node)
    for node in members:
        node.start(wait=False)
    found = findings_of({"damage"}, "--scrub", environ={"RAFTKV_URL": url(*members)}, with_notes=False)
    assert "is damaged" in found["damage"]["summary"]
    for node in members:
        wait_for_state(node, "blocked")
        assert node.request("PUT", "/v1/kv/limit", b"new").json()["code"] == "faulty"
        node.put("other", b"still")
        assert node.get("other") == b"still"
        assert said_here("backup", node.folder / "backup", "--config", node.config).returncode
        assert not (node.folder / "backup").exists()


@pytest.mark.long
@on_both_engines
def test_scrub_only_reports_corruption_if_self_repair_is_off(nodes):
    """The member serves its other keys."""
    sick = start(nodes, options={"node.self_repair": False})[2]
    flip(sick)
    assert "self_repair is off" in said_here("doctor", "--scrub", "--config", sick.config).stdout
    assert (sick.get("other"), sick.request("GET", "/v1/kv/limit").status) == (b"whole", 503)


@pytest.mark.long
def test_scrub_rewrites_a_corrupt_snapshot_file_from_memory(tmp_path):
    """A single node can therefore still restart."""
    node = Deployment(tmp_path, storage="memory")
    with node.started():
        node.request("PUT", "/v1/kv/limit", GOOD)
    with node.started():
        flip(node)
        assert "was rewritten" in said_here("doctor", "--scrub", "--config", node.config).stdout
        assert GOOD in store_file(node).read_bytes()
    assert said_here("salvage", tmp_path / "all", "--config", node.config).returncode == 0
    flip(node)
    assert "doubtful: 1 of" in said_here("salvage", tmp_path / "doubtful", "--config", node.config).stdout


@pytest.mark.long
@pytest.mark.parametrize("nodes", ["solo", "pysyncobj", SIDECAR], indirect=True)
def test_salvage_exports_the_intact_keys_of_a_corrupt_single_node(nodes, tmp_path):
    """The export has every key outside the damaged pages, and a new store takes it. The node serves them too, for as
    long as it can open its store."""
    (node,) = nodes.start_cluster("node1")
    wait_for(lambda: node.status()["format"] == 10, "format 10")
    written = {f"shop/{number:04}": b"\xff<%04d>" % number + bytes(300) for number in range(200)}
    node.put("limit", GOOD)
    for key, value in written.items():
        node.put(key, value)
    node.put("typed", b"{}", {"Content-Type": "application/json"})
    node.stop()
    flip(node)
    zero(node, b"<0050>|<0150>")
    said = raftkv("salvage", tmp_path / "rest.ndjson", "--config", node.config)
    gaps = re.findall(r"between '(.*)' and '(.*)'", said.stdout)
    assert (said.returncode, len(gaps), said.stdout.splitlines()[0]) == (1, 2, "damaged: 'limit'"), said
    with Deployment(tmp_path / "new", storage="lmdb").started() as new:
        assert said_here("import", tmp_path / "rest.ndjson", "--url", url(new)).returncode == 0
        assert new.request("GET", "/v1/kv/typed").headers["content-type"] == "application/json"
        for key, value in written.items():
            is_lost = any(before < key < after for before, after in gaps)
            assert (new.request("GET", f"/v1/kv/{key}").body == value) is not is_lost
    node.start(wait=False)
    wait_for_state(node, "blocked")
    assert node.get("shop/0100") == written["shop/0100"]
    assert node.request("PUT", "/v1/kv/shop/0050", b"").json()["code"] == "faulty"
    assert said_here("backup", tmp_path / "backup", "--config", node.config).returncode
    node.stop()
    cut(node)
    node.start(wait=False)
    assert node.ended() == 3
    assert "raftkv restore" in node.output()
    assert not (node.data / "damaged").exists()


@pytest.mark.long
@on_both_engines
def test_get_of_a_corrupt_key_fails_and_starts_the_repair(nodes):
    """A key with a flipped bit is not reported as missing, and nobody has to request a scrub."""
    sick = start(nodes)[2]
    wait_for(lambda: scrub_of(sick)["passes"], "the first scrub")
    with store_file(sick).open("r+b") as file:
        for found in re.finditer(b"klimit", file.read()):
            os.pwrite(file.fileno(), b"m", found.start() + 1)
    assert sick.request("GET", "/v1/kv/limit").json()["code"] == "faulty"
    wait_repaired(sick)


@pytest.mark.long
def test_single_node_survives_lease_expiry_of_a_corrupt_key(tmp_path):
    """That lease neither expires nor can be revoked, while others end as usual."""
    with Deployment(tmp_path, storage="lmdb").started() as node, Client(url(node)) as db:
        wait_for(lambda: node.status()["format"] == 10, "format 10")
        lease = node.request("POST", "/v1/leases?ttl_s=10").json()["lease"]
        assert node.request("PUT", f"/v1/kv/limit?lease={lease}", GOOD).status == 204
        assert db.get("limit").value == db.get("limit", level="stale").value == GOOD  # so storage has it
        flip(node)
        assert node.request("POST", "/v1/scrub").status == 204
        renewal = "POST", f"/v1/leases/{lease}"
        wait_for(lambda: node.request(*renewal).status < 300 and scrub_of(node)["repair"], "the scrub's verdict")
        assert node.request("DELETE", f"/v1/leases/{lease}").json()["code"] == "faulty"
        db.put("later", b"", ttl=12)
        wait_for(lambda: db.get("later") is None, "the end of a later lease")
        assert node.request("GET", "/v1/kv/limit").status == 503


@pytest.mark.long
def test_single_node_with_a_corrupt_key_returns_503_instead_of_an_incomplete_range(tmp_path):
    """The node reports no key as missing. It serves the keys that it finds, and all again once a scrub passes."""
    with Deployment(tmp_path, storage="lmdb").started() as node:
        wait_for(lambda: node.status()["format"] == 10, "format 10")
        for number in range(20):
            assert node.request("PUT", f"/v1/kv/app/{number:02}", b"whole").status == 204
        paths = ["/v1/kv?prefix=app/", "/v1/kv?prefix=app/&level=stale", "/v1/kv/app/15"]
        assert [node.request("GET", path).status for path in paths] == [200] * 3
        rename(node, b"kapp/15", b"kcpp")
        scrub_now(node)
        assert [node.request("GET", path).status for path in paths] == [503] * 3
        assert node.request("PUT", "/v1/kv/app/15", b"again").json()["code"] == "faulty"
        assert node.request("PUT", "/v1/kv/app/01", b"new").status == 204
        assert node.request("GET", "/v1/kv/app/01").body == b"new"
        rename(node, b"kcpp/15", b"kapp")
        scrub_now(node)
        assert [node.request("GET", path).status for path in paths] == [200] * 3


@pytest.mark.long
@on_both_engines
def test_cluster_keeps_serving_intact_keys_if_each_member_has_a_different_corrupt_row(nodes):
    """All refuse the bad keys, also for a member that is down, and keep a lease with one. They serve other keys."""
    members = start(nodes)
    for node in members:
        node.put(f"bad/{node.node_id}", f"value of {node.node_id}".encode())
    for node in members:
        assert node.get("other") == b"whole"
    for node in members:
        node.stop()
        rename(node, f"value of {node.node_id}".encode(), b"V")
    for node in members:
        node.start(wait=False)
    for node in members:
        wait_for_state(node, "blocked")
        node.wait_ready(PATIENCE_S)
        scrub_now(node)

    def check(*running):
        for node in running:
            node.put("other", node.node_id.encode())
            for owner in members:
                assert node.request("PUT", f"/v1/kv/bad/{owner.node_id}", b"new").json()["code"] == "faulty"
            assert [each.get("other") for each in running] == [node.node_id.encode()] * len(running)

    check(*members)
    members[2].stop()
    check(*members[:2])
    members[2].start()
    check(*members[::-1])
    follower = next(node for node in members if node.node_id != node.leader())
    lease = follower.served("POST", "/v1/leases?ttl_s=10").json()["lease"]
    assert follower.served("PUT", f"/v1/kv/leased?lease={lease}", b"leased value").status == 204
    assert stored(follower, "leased") == b"leased value"
    rename(follower, b"leased value", b"L")
    with Client(url(*members)) as db:
        db.put("later", b"", ttl=12)
        wait_for(lambda: db.get("later") is None, "the end of a later lease", PATIENCE_S)
        assert db.get("leased").value == b"leased value"
    check(*members)


@pytest.mark.long
@on_both_engines
def test_idle_members_detect_divergence_and_agree_after_repair(nodes):
    """One write over a hidden row is enough. Afterwards no member raises an alarm, and doctor advises no new one."""
    members = leader, _other, sick = start(nodes)
    scrub_now(sick)
    rename(sick, b"klimit", b"km")
    leader.put("limit", b"new")
    index = leader.status()["applied_index"]
    wait_repaired(sick, b"new")
    assert "members hold different data" in sick.output()
    wait_for(
        lambda: all(node.status()["figures"]["digests"]["agreed_index"] >= index for node in members), "agreement"
    )
    assert [node.status()["alarms"] for node in members] == [[]] * 3
    assert "members replace" not in said_here("doctor", "--config", leader.config).stdout


@pytest.mark.long
@on_both_engines
def test_a_member_that_lost_its_storage_folder_repairs_itself_without_a_leader(nodes):
    """No file lists the members, and its log is trimmed. A folder that the operator puts back meanwhile is used."""
    sick, other, away = start(nodes, options=SHORT_LOG)
    for _ in range(80):
        sick.put("large", bytes(1 << 20))
        sick.get("other")
    away.stop()
    sick.put("other", b"last")
    other.stop()
    sick.request("PUT", "/v1/kv/unanswered?timeout_s=1", b"makes this log the longest")
    sick.stop()
    sick.configure(bootstrap=True, options=SHORT_LOG)
    folder = sick.data / "storage"
    kept = folder.rename(sick.folder / "kept")
    sick.start(wait=False)
    wait_for_state(sick, "waiting")
    sick.stop()
    shutil.rmtree(folder)
    kept.rename(folder)
    sick.start(wait=False)
    wait_for(lambda: scrub_of(sick).get("passes"), "a scrub of the old store", PATIENCE_S)
    assert sick.request("GET", "/v1/kv/limit?level=stale").body == GOOD
    sick.stop()
    shutil.rmtree(folder)
    for node in (sick, other):
        node.start(wait=False)
    wait_repaired(sick)
    assert sick.get("other") == b"last"


@pytest.mark.long
@on_both_engines
def test_a_member_of_a_restored_cluster_repairs_a_lost_storage_folder(nodes, tmp_path):
    """Its log is complete, but lacks the backup's data. The folder is removed while the member runs."""
    with Deployment(tmp_path / "old", storage="lmdb").started() as old:
        assert old.request("PUT", "/v1/kv/limit", GOOD).status == 204
        assert said_here("backup", tmp_path / "backup", "--config", old.config).returncode == 0
    members = nodes.make("node1", "node2", "node3", storage="lmdb")
    for node in members:
        node.configure(nodes.addresses(), bootstrap=node is members[0])
        assert said_here("restore", tmp_path / "backup", "--config", node.config).returncode == 0
        node.start(wait=False)
    sick = members[2]
    sick.wait_ready(PATIENCE_S)
    assert sick.get("limit") == GOOD
    (sick.data / "storage").rename(tmp_path / "lost")
    wait_repaired(sick)
    assert not (sick.data / "unrestored").exists()


@pytest.mark.long
@on_both_engines
def test_single_node_reports_its_missing_storage_directory(nodes):
    """The log is trimmed. `forget-witness` opens the data directory too, and the returned storage is served."""
    (node,) = nodes.make("node1", storage="lmdb")
    node.configure(bootstrap=True, options=SHORT_LOG)
    node.start()
    for _ in range(80):
        node.put("large", bytes(1 << 20))
        node.get("large")
    node.put("limit", GOOD)
    node.stop()
    folder = node.data / "storage"
    kept = folder.rename(node.folder / "kept")
    assert "nothing was changed" in said_here("forget-witness", "--config", node.config).stdout
    node.start(wait=False)
    wait_for(lambda: "put its lost folder back" in node.output(), "the remedy", PATIENCE_S)
    node.stop()
    shutil.rmtree(folder)
    kept.rename(folder)
    node.start()
    assert node.get("limit") == GOOD

"""A disk or a map that is full under a real node: growth is refused, reads and deletes go on, nothing is lost."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count, cycle
from pathlib import Path

import pytest

from raftkv_client import Client
from raftkv_core.config import LogSettings
from raftkv_testing.deployment import Answer, Deployment, wait_for
from raftkv_testing.mounts import Image, Mounts
from tests.robustness.engines import ALL, EACH_LOG
from tests.robustness.invariants import rows, unsound

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

DISK_BYTES = 192 << 20
VALUE = b"v" * 400_000
PATIENCE_S = 120.0
SETTINGS = """
[limits]
space_low_bytes = 16777216
[log]
segment_bytes = 16777216
"""
SMALL_RESERVE = """
[storage.lmdb]
reserve_bytes = 4194304
"""
full_disk = pytest.mark.needs("root", "loop_devices", "mount")
each_log = pytest.mark.parametrize("engine", EACH_LOG)


class Full:
    """A node on a small disk, and its acknowledged rows."""

    def __init__(self, node: Deployment, disk: Path) -> None:
        self.node = node
        self.rows: dict[bytes, bytes] = {}
        self._next = 0
        self._others = disk / "others"

    def fill_up(self) -> None:
        """Put values until one is refused."""
        while self.put(self._next):
            self._next += 1

    def put(self, number: int) -> bool:
        """Put a value. If it is refused, check the error and return False."""
        key, value = f"k{number:04d}", b"%d " % number + VALUE
        answer = self.outcome("PUT", key, value)
        if answer.status == 204:
            self.rows[key.encode()] = value
            return True
        problem = answer.json()
        assert (answer.status, problem["code"], problem["outcome"]) == (507, "no_space", "not_applied"), problem
        assert "space" in problem["detail"]
        return False

    def outcome(self, method: str, key: str, body: bytes | None = None) -> Answer:
        """Retry until the outcome is known; both puts and deletes are idempotent. The small disk is a file on a large
        one, which other writers can stall for longer than a request's timeout.
        """

        def known() -> Answer | None:
            answer = self.node.request(method, f"/v1/kv/{key}", body)
            return None if answer.status == 504 and answer.json()["outcome"] == "unknown" else answer

        found: Answer = wait_for(known, f"an outcome of {method} {key}", PATIENCE_S)
        return found

    def delete(self, numbers: range) -> None:
        for number in numbers:
            key = f"k{number:04d}"
            assert self.outcome("DELETE", key).status == 204
            del self.rows[key.encode()]

    def growth_returns(self) -> None:
        """Check that the process that refused puts accepts them again."""
        pid = self.node.pids("node")
        wait_for(lambda: self.put(self._next), "growth after deletes")
        assert self.node.pids("node") == pid
        assert rows(self.node) == self.rows
        assert unsound(self.node) == []

    def reads_and_deletes(self, numbers: range) -> None:
        """Check that reads, deletes and locks work, however full the disk is."""
        assert rows(self.node) == self.rows
        self.delete(numbers)
        for _ in range(3):
            lock = self.node.request("POST", "/v1/locks/job?ttl_s=600")
            assert lock.status == 200, lock
            assert self.outcome("DELETE", f"locks/job/{lock.json()['lease']}").status == 204
        assert rows(self.node) == self.rows

    def take_the_rest(self) -> None:
        """Fill the disk to the last byte, as another program might."""
        with self._others.open("ab", buffering=0) as file, suppress(OSError):
            for size in (1 << 20, 4096, 512):
                with suppress(OSError):
                    while True:
                        file.write(bytes(size))
            os.fsync(file.fileno())

    def give_it_back(self) -> None:
        self._others.unlink()


@pytest.fixture
def mounts() -> Iterator[Mounts]:
    with Mounts() as made:
        yield made


@pytest.fixture(params=["lmdb", "memory"])
def full(tmp_path: Path, mounts: Mounts, engine: str, request: pytest.FixtureRequest) -> Iterator[Full]:
    image: Image = mounts.image(tmp_path / "disk", DISK_BYTES)
    extra = SETTINGS + (SMALL_RESERVE if request.param == "lmdb" else "")
    node = Deployment(
        tmp_path, storage=request.param, consensus=engine, extra=extra, data=image.path / "data", mounts=mounts
    )
    with node.started():
        full = Full(node, image.seen)
        full.fill_up()
        assert len(full.rows) > 50, "it was full too soon"
        yield full


@full_disk
@each_log
def test_node_on_a_full_disk_accepts_deletes_and_recovers(full: Full) -> None:
    """Growth gets 507 and is not applied. Reads, deletes and locks keep working across kill -9 and a restart, even
    when another program takes the last byte. After enough deletes, the same process accepts growth again.
    """
    full.reads_and_deletes(range(0, 2))
    full.node.kill_all()
    full.node.start()
    full.fill_up()  # some may fit where rows were deleted
    full.reads_and_deletes(range(2, 4))
    full.take_the_rest()
    full.reads_and_deletes(range(4, 8))
    assert not full.put(9_999)
    full.give_it_back()
    full.delete(range(8, len(full.rows) - 10))
    full.growth_returns()


@full_disk
@pytest.mark.parametrize("engine", ALL)
@pytest.mark.parametrize(
    ("disk_mib", "limits"),
    [(512, ""), (640, ""), (256, '[limits]\nspace_low_bytes = "32MiB"')],
    ids=["smallest", "larger", "low_threshold"],
)
def test_deleting_keys_ends_a_full_disk_again_and_again(
    tmp_path: Path, mounts: Mounts, engine: str, disk_mib: int, limits: str
) -> None:
    """With the manual's settings for small disks, the store holds about as much after each deletion as before."""
    image = mounts.image(tmp_path / "disk", disk_mib << 20)
    extra = f"{limits}\n[log]\nsegment_bytes = {LogSettings().segment_bytes}"
    node = Deployment(
        tmp_path, storage="lmdb", consensus=engine, extra=extra, data=image.path / "data", mounts=mounts
    )
    with node.started(), Client(f"http://127.0.0.1:{node.port}", timeout=PATIENCE_S) as client:
        processes = node.pids("node"), node.pids("engine")
        full = Full(node, image.seen)
        full.fill_up()
        half = len(full.rows) // 2
        for _round in range(3):
            assert client.delete_range("k") == len(full.rows)
            full.rows.clear()
            for number in range(half):
                wait_for(partial(full.put, number), "growth after deletes")
            full.fill_up()
        assert rows(node) == full.rows
        assert (node.pids("node"), node.pids("engine")) == processes


@full_disk
@each_log
def test_stopped_node_starts_on_a_completely_full_disk(tmp_path: Path, mounts: Mounts, engine: str) -> None:
    """Another program takes the last byte after each stop, and the node still starts and serves its keys."""
    image = mounts.image(tmp_path / "disk", DISK_BYTES)
    extra = SETTINGS + SMALL_RESERVE
    node = Deployment(
        tmp_path, storage="lmdb", consensus=engine, extra=extra, data=image.path / "data", mounts=mounts
    )
    with node.started():
        full = Full(node, image.seen)
        assert full.put(0)
        for _start in range(2):
            wait_for((node.data / "run" / "reserve").exists, "the reserve for the next start")
            node.stop()
            full.take_the_rest()
            node.start()
            assert rows(node) == full.rows


@full_disk
@each_log
@pytest.mark.parametrize("full", ["lmdb"], indirect=True)
def test_large_delete_on_a_full_disk_is_refused_and_succeeds_in_parts(full: Full) -> None:
    """Another program has taken the last byte, and the node never restarts."""
    pid = full.node.pids("node")
    full.take_the_rest()
    problem = full.node.request("DELETE", "/v1/kv?prefix=k&limit=40").json()
    assert (problem["code"], problem["outcome"]) == ("too_large", "not_applied")
    with Client(f"http://127.0.0.1:{full.node.port}", timeout=PATIENCE_S) as client:
        assert client.delete_range("k") == len(full.rows)
    full.rows.clear()
    assert rows(full.node) == {}
    full.give_it_back()
    full.growth_returns()
    assert full.node.pids("node") == pid


@full_disk
@each_log
@pytest.mark.parametrize("lease_count", [4, 90], ids=["large", "small"])
def test_interleaved_leased_keys_expire_on_a_full_disk_without_a_restart(
    tmp_path: Path, mounts: Mounts, engine: str, lease_count: int
) -> None:
    """The node never restarts, although these removals free no page and their history exceeds the reserve."""
    image = mounts.image(tmp_path / "disk", DISK_BYTES)
    node = Deployment(
        tmp_path,
        storage="lmdb",
        consensus=engine,
        extra=SETTINGS + SMALL_RESERVE,
        data=image.path / "data",
        mounts=mounts,
    )
    with node.started():
        pid = node.pids("node")
        leases = [node.served("POST", "/v1/leases?ttl_s=40").json()["lease"] for _ in range(lease_count)]
        puts = [{"op": "put", "key": f"k{number:05d}", "value": "v" * 1_000} for number in range(18_000)]
        for put, lease in zip(puts[::2], cycle(leases)):
            put["lease"] = lease
        for first in range(0, len(puts), 900):
            body = json.dumps({"then": puts[first : first + 900]}).encode()
            assert node.served("POST", "/v1/txn", body, {"Content-Type": "application/json"}).status == 200
        assert len(rows(node)) == len(puts)
        Full(node, image.seen).take_the_rest()
        wait_for(lambda: node.status()["figures"]["state"]["keys"] == len(puts) // 2, "the expiries", PATIENCE_S)
        assert sorted(rows(node)) == [put["key"].encode() for put in puts[1::2]]
        assert node.pids("node") == pid


@each_log
@pytest.mark.parametrize("commit_delay_ms", [100, 10_000])
def test_full_lmdb_map_accepts_deletes_and_recovers(tmp_path: Path, engine: str, commit_delay_ms: int) -> None:
    """The same holds for [storage.lmdb] size_max, however much room the disk has. It also holds with a long commit
    delay, during which deletes take space.
    """
    limits = f"[limits]\nspace_low_bytes = 8388608\ncommit_delay_ms = {commit_delay_ms}\n"
    extra = limits + SMALL_RESERVE + "size_max = 50331648\n"
    with Deployment(tmp_path, storage="lmdb", consensus=engine, extra=extra).started() as node:
        full = Full(node, tmp_path)
        full.fill_up()
        full.reads_and_deletes(range(0, 2))
        node.kill_all()
        node.start()
        full.fill_up()
        full.reads_and_deletes(range(2, len(full.rows) - 10))
        full.growth_returns()


def test_large_values_reuse_space_of_deleted_small_ones(tmp_path: Path) -> None:
    """Every second small value is deleted, so no two free pages of the map lie side by side: large values are stored
    as long as they are accepted, by the same process."""
    extra = "[limits]\nspace_low_bytes = 8388608\n" + SMALL_RESERVE + "size_max = 25165824\n"
    with Deployment(tmp_path, storage="lmdb", extra=extra).started() as node:
        pid = node.pids("node")
        small = 0
        while node.request("PUT", f"/v1/kv/s{small:05d}", b"s" * 3_000).status == 204:
            small += 1
        assert small > 1_000, "it was full too soon"
        for number in range(0, small, 2):
            assert node.request("DELETE", f"/v1/kv/s{number:05d}").status == 204
        full = Full(node, tmp_path)
        wait_for(lambda: full.put(0), "growth after deletes")
        full.fill_up()
        assert len(full.rows) > 3
        kept = {b"s%05d" % number: b"s" * 3_000 for number in range(1, small, 2)}
        assert rows(node) == {**full.rows, **kept}
        assert node.pids("node") == pid
        assert unsound(node) == []


@pytest.mark.parametrize(
    ("space_low_bytes", "size_max", "used"),
    [(1 << 20, 128 << 20, 64 << 20), (256 << 20, 128 << 20, 64 << 20), (256 << 20, 16 << 20, 4 << 20)],
    ids=["little", "default", "tiny"],
)
def test_concurrent_large_puts_can_fill_a_small_lmdb_map(
    tmp_path: Path, space_low_bytes: int, size_max: int, used: int
) -> None:
    """With any threshold, half of the map is usable (a quarter of a very small one), and accepted writes
    are stored.
    """
    extra = f"[limits]\nspace_low_bytes = {space_low_bytes}\n{SMALL_RESERVE}size_max = {size_max}\n"
    with Deployment(tmp_path, storage="lmdb", extra=extra).started() as node:
        pid = node.pids("node")

        def fill(client: int) -> dict[bytes, bytes]:
            taken = {}
            for number in range(1_000):
                key, value = f"c{client:02d}-{number:04d}", b"%d " % client + VALUE
                answer = node.request("PUT", f"/v1/kv/{key}", value)
                if answer.status == 507:
                    return taken
                if answer.status == 204:
                    taken[key.encode()] = value
                else:
                    assert (answer.status, answer.json()["outcome"]) == (429, "not_applied"), answer.json()
            raise AssertionError("it is never full")

        with ThreadPoolExecutor(32) as clients:
            taken = {key: value for each in clients.map(fill, range(32)) for key, value in each.items()}
        assert len(taken) * len(VALUE) > used
        assert rows(node) == taken
        assert node.pids("node") == pid
        assert unsound(node) == []


@full_disk
@each_log
def test_node_without_disk_space_to_replay_its_log_serves_only_stale_reads(
    tmp_path: Path, mounts: Mounts, engine: str
) -> None:
    """With reserves and disk used up, the last acknowledged writes cannot be replayed into storage. The node says so,
    serves the data it has and refuses the rest. It recovers everything by itself once there is room.
    """
    image = mounts.image(tmp_path / "disk", DISK_BYTES)
    extra = SETTINGS.replace("[limits]", "[limits]\ncommit_delay_ms = 10000") + SMALL_RESERVE
    node = Deployment(
        tmp_path, storage="lmdb", consensus=engine, extra=extra, data=image.path / "data", mounts=mounts
    )
    with node.started():
        full = Full(node, image.seen)
        assert full.put(0)
        assert rows(node) == full.rows  # and so it is in storage
        assert all(full.put(number) for number in range(1, 30))
        node.kill_all()
        for reserve in node.data.glob("*/reserve"):
            reserve.unlink()
        full.take_the_rest()
        node.start(wait=False)
        stale = wait_for(lambda: answered(node, "/v1/kv/k0000?level=stale"), "a stale read")
        assert stale.body == full.rows[b"k0000"]
        assert node.request("GET", "/readyz").status == 503
        assert node.request("GET", "/v1/kv/k0000").json()["code"] == "no_space"
        for method in ("PUT", "DELETE"):
            problem = node.request(method, "/v1/kv/k0000", b"x" if method == "PUT" else None).json()
            assert (problem["status"], problem["code"], problem["outcome"]) == (507, "no_space", "not_applied")
        assert not full.put(9_999)
        full.give_it_back()
        node.wait_ready()
        wait_for(lambda: full.put(9_999), "growth")
        assert rows(node) == full.rows
        assert unsound(node) == []


def answered(node: Deployment, path: str) -> Answer | None:
    """Return the answer if its status is 200, else None."""
    with suppress(OSError):
        answer = node.request("GET", path)
        return answer if answer.status == 200 else None
    return None


@full_disk
@each_log
@pytest.mark.parametrize("storage", ["lmdb", "memory"])
def test_disk_without_free_inodes_counts_as_full(tmp_path: Path, mounts: Mounts, engine: str, storage: str) -> None:
    """Growth is 507 though bytes are free, reads and deletes go on, over kill -9 too; growth is accepted again once
    others have removed their files.
    """
    image = mounts.image(tmp_path / "disk", DISK_BYTES)
    extra = SETTINGS + (SMALL_RESERVE if storage == "lmdb" else "")
    node = Deployment(
        tmp_path, storage=storage, consensus=engine, extra=extra, data=image.path / "data", mounts=mounts
    )
    with node.started():
        full = Full(node, image.seen)
        assert all(full.put(number) for number in range(8))
        small = image.seen / "small"
        small.mkdir()
        with suppress(OSError):
            for number in count():
                os.mknod(small / str(number))
        wait_for(lambda: not full.put(9_999), "a refusal")
        full.reads_and_deletes(range(0, 2))
        node.kill_all()
        node.start()
        assert not full.put(9_999)
        full.reads_and_deletes(range(2, 4))
        shutil.rmtree(small)
        full.growth_returns()

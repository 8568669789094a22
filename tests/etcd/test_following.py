"""`raftkv etcd move` between a real etcd and a real cluster. ETCD names another program than the installed one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration import MOVE
from raftkv_transport_etcd.migration.credentials import Credentials
from raftkv_transport_etcd.migration.etcd_client import ALL_KEYS, CallFailed, Server

from raftkv_core import commands
from raftkv_testing.deployment import wait_for
from tests.etcd.patroni import check_replication, pair_at
from tests.etcd.proxy import CUT, switching_proxy
from tests.etcd.third_party import GO
from tests.support.certificates import Authority
from tests.support.cluster import three_nodes
from tests.support.options import Options, both_transports
from tests.support.real_etcd import RealEtcd, real_etcd
from tools.go.programs import GoProgram, build

pytestmark = [pytest.mark.install, pytest.mark.needs("etcd", "etcdctl", "go"), pytest.mark.timeout(900)]

ETCD = os.environ.get("ETCD", "etcd")
TOKEN = "the-token-of-the-admin"
USERS = """etcdctl user add root:secret; etcdctl user add ann:correct; etcdctl role add app
etcdctl role grant-permission app readwrite app/ --prefix; etcdctl user grant-role ann app; etcdctl auth enable"""


class Site:
    """etcd, and three nodes of RaftKV."""

    def __init__(
        self,
        folder: Path,
        stack: ExitStack,
        *,
        has_users: bool,
        flags: tuple[str, ...] = (),
        options: Options | None = None,
    ) -> None:
        """`flags` are for etcd, and `options` for the nodes."""
        self.folder, self._stack = folder, stack
        (folder / "token").write_text(TOKEN)
        names = both_transports(access="names", token_file=folder / "token") if has_users else {}
        self.nodes = stack.enter_context(
            three_nodes(folder, options={**names, **(options or {})}, headers={"Authorization": TOKEN})
        )
        self._first_member = RealEtcd(folder / "old", program=ETCD)
        stack.enter_context(self._first_member.started(*flags))
        self.url = self._first_member.url
        self.environ = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            **{f"ETCDCTL_{name}_TIMEOUT": "60s" for name in ("DIAL", "COMMAND")},
            "ETCDCTL_ENDPOINTS": self.url,
            "RAFTKV_TOKEN_FILE": "token",
        }
        self.shell(USERS if has_users else "etcdctl get a")
        self.environ |= {"ETCDCTL_USER": "root:secret"} if has_users else {}
        login = ("root", "secret") if has_users else None
        self.etcd = stack.enter_context(closing(Server("etcd", self.url, Credentials(login=login))))
        self.raftkv = stack.enter_context(closing(Server("RaftKV", self.nodes[0].url, Credentials(token=TOKEN))))

    def shell(self, script: str) -> str:
        return subprocess.check_output(["sh", "-ec", script], cwd=self.folder, env=self.environ, text=True)

    def start(self, *options: str) -> subprocess.Popen[str]:
        command = [
            "raftkv",
            "etcd",
            "move",
            "--to",
            ",".join(node.url for node in self.nodes),
            "--linger=0",
            *options,
        ]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = self._stack.enter_context(
            subprocess.Popen(command, cwd=self.folder, env=self.environ, text=True, **pipes)
        )
        self._stack.callback(process.kill)
        return process

    def move(self, *options: str, status: int = 0) -> str:
        output = (process := self.start(*options)).communicate()[0]
        assert process.returncode == status, output
        return output

    def follow(self, *options: str) -> subprocess.Popen[str]:
        process, lines = self.start(*options), []
        assert any(lines.append(line) or line.startswith("following") for line in process.stdout), lines
        return process

    def fill(self, prefix: bytes, count: int, value_bytes: int) -> None:
        for first in range(0, count, 100):
            numbers = range(first, min(count, first + 100))
            puts = [
                {"request_put": {"key": b"%b%d" % (prefix, n), "value": os.urandom(value_bytes)}} for n in numbers
            ]
            self.etcd.call("KV/Txn", pb.TxnRequest(success=puts), pb.TxnResponse)

    def wait_equal(self) -> None:
        wait_for(lambda: self.raftkv.header().revision == self.etcd.header().revision, "the last revision")
        assert [*self.raftkv.range(**ALL_KEYS).kvs] == [*self.etcd.range(**ALL_KEYS).kvs]

    def add_learner(self) -> str:
        """Give etcd a second member, and return its URL."""
        learner = RealEtcd(self.folder / "second", program=ETCD)
        self.shell(f"etcdctl member add second --learner --peer-urls={learner.peer}")
        members = [self._first_member, learner]
        self._stack.enter_context(learner.started("--initial-cluster-state=existing", members=members))
        wait_for(lambda: learner.url in self.shell("etcdctl member list"), "the learner")
        return learner.url

    def switch_by_proxy(self) -> tuple[str, list[str]]:
        """Return the proxy's address, and the options that switch it."""
        address = self._stack.enter_context(switching_proxy(self.folder, int(self.url.rpartition(":")[2])))
        return address, [f"--cut={CUT}", f"--switch=echo {self.nodes[1].etcd_port} >next; mv next target"]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_go_client_keeps_its_mutex_and_watch_through_a_migration(tmp_path: Path, stack: ExitStack) -> None:
    """With 200 MB and a login. The program fails if it misses an event or loses a write, and prints its pause."""
    site = Site(tmp_path, stack, has_users=True)
    site.fill(b"data/", 100_000, 2_000)
    address, switching = site.switch_by_proxy()
    command = [build(GoProgram("holder", GO, "./holder")), address, "ann", "correct"]
    holder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    stack.callback(holder.kill)
    assert holder.stdout.readline() == "holding\n"
    print(site.move(*switching, "--linger=30"))  # longer than the session's time to live
    assert site.raftkv.header().revision > site.etcd.header().revision
    print(holder.communicate()[0])
    assert holder.returncode == 0


@pytest.mark.needs("postgresql", "user_namespaces", "safe_path")
def test_patroni_keeps_its_primary_through_a_migration(tmp_path: Path, stack: ExitStack, clients: Path) -> None:
    """Nobody pauses or restarts it, and its key keeps its lease and its creation."""
    site = Site(tmp_path, stack, has_users=True)
    site.shell("etcdctl role grant-permission app readwrite /service/ --prefix")
    address, switching = site.switch_by_proxy()
    with pair_at(tmp_path, clients, [address], username="ann", password="correct", use_proxies=True) as (
        first,
        second,
    ):
        started = first.sql("select pg_postmaster_start_time()")
        (before,) = site.etcd.range(key=b"/service/demo/leader").kvs
        site.move(*switching)
        wait_for(lambda: not site.etcd.range(key=before.key).kvs, "the end of the lease in etcd")
        (after,) = site.raftkv.range(key=before.key).kvs
        assert (after.value, after.lease, after.create_revision) == (b"first", before.lease, before.create_revision)
        assert first.sql("select pg_postmaster_start_time()") == started
        check_replication(first, second)
        assert "no client has written" in site.move()


@pytest.mark.needs("postgresql", "user_namespaces", "safe_path")
def test_patroni_bypassing_the_proxy_blocks_the_cutover(tmp_path: Path, stack: ExitStack, clients: Path) -> None:
    """Without use_proxies, Patroni goes around the proxy, so RaftKV stays read-only and the primary stays."""
    site = Site(tmp_path, stack, has_users=False)
    address, switching = site.switch_by_proxy()
    with pair_at(tmp_path, clients, [address]) as (first, second):
        assert "To reopen etcd" in site.move(*switching, status=1)
        assert site.nodes[0].status()["move"]["phase"] == "following"
        check_replication(first, second)


@pytest.mark.parametrize("words", ["watch a --rev=1", "lease keep-alive 1"])
def test_idle_client_stream_on_any_etcd_member_blocks_the_cutover(
    tmp_path: Path, stack: ExitStack, words: str
) -> None:
    """The check and the cut find a client at a member that --from lacks, and --ignore-streams overrides that."""
    site = Site(tmp_path, stack, has_users=False)
    environ = site.environ | {"ETCDCTL_ENDPOINTS": site.add_learner()}
    (learner,) = (each.ID for each in site.etcd.members() if each.isLearner)
    wait_for(lambda: "promoted" in site.shell(f"etcdctl member promote {learner:x} || true"), "the promotion")
    site.etcd.call("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=1, TTL=3_000), pb.LeaseGrantResponse)
    site.shell("etcdctl put a 1")
    client = stack.enter_context(subprocess.Popen(["etcdctl", *words.split()], env=environ, stdout=subprocess.PIPE))
    stack.callback(client.kill)
    assert client.stdout.readline()
    said = site.move("--cut=true", status=1)
    assert "seen now: 1 at second" in said
    assert "(1 at second) in etcd, so RaftKV stays read-only" in said
    assert site.nodes[0].status()["move"]["phase"] == "following"
    site.move("--cut=true", "--ignore-streams")


def test_client_waiting_for_a_lock_in_etcd_acquires_it_after_the_migration(tmp_path: Path, stack: ExitStack) -> None:
    """Its watch resumes from a revision before the move. The history begins where etcd's does."""
    site = Site(tmp_path, stack, has_users=False)
    address, switching = site.switch_by_proxy()
    site.shell("etcdctl put gone 1; etcdctl put a 1; etcdctl del gone; etcdctl compact 4")

    def join_queue(place: int) -> subprocess.Popen[bytes]:
        lock, environ = ["etcdctl", "lock", "--ttl=60", "L"], site.environ | {"ETCDCTL_ENDPOINTS": address}
        client = stack.enter_context(subprocess.Popen(lock, env=environ, stdout=subprocess.PIPE))
        stack.callback(client.kill)
        wait_for(lambda: site.etcd.range(key=b"L/", range_end=b"L0").count == place, "its key")
        return client

    holder, waiter = join_queue(1), join_queue(2)
    wait_for(lambda: site.etcd.metric("etcd_debugging_mvcc_watcher_total"), "the waiter's watch")
    site.shell("etcdctl put a 2; etcdctl put a 3")
    assert "revisions before 4 count" in site.move(*switching)
    site.wait_equal()
    assert site.raftkv.range(key=b"a", revision=4).kvs[0].value == b"1"
    holder.send_signal(signal.SIGINT)
    assert waiter.stdout.readline().startswith(b"L/")


def test_unmigratable_history_is_skipped(tmp_path: Path, stack: ExitStack) -> None:
    """The history begins after a key that is too long, and after a compaction, at a delete of too many keys."""
    site = Site(tmp_path, stack, has_users=False)
    site.shell(f"etcdctl put {'k' * 5_000} 1; etcdctl put a 1; etcdctl del k --prefix; etcdctl put a 2")
    site.follow().kill()
    assert site.raftkv.range(key=b"a", revision=4).kvs[0].value == b"1"
    site.fill(b"b/", 1_100, 0)
    site.shell("etcdctl compact 7; etcdctl del b/ --prefix; etcdctl put a 3; etcdctl put a 4")
    assert "revisions before 17 count" in site.move("--cut=true")
    assert site.raftkv.range(key=b"a", revision=17).kvs[0].value == b"2"
    site.wait_equal()


def test_resumed_migration_copies_history_from_the_same_revision_as_the_first_run(
    tmp_path: Path, stack: ExitStack
) -> None:
    """That run asked for less history than the next."""
    site = Site(tmp_path, stack, has_users=False)
    site.shell("for n in 2 3 4 5; do etcdctl put a $n; done")
    part = commands.move_copy(f"etcd {site.etcd.header().cluster_id:x}", 3, [], is_last=False)
    site.raftkv.call(MOVE, pb.MoveRequest(commands=[part]), pb.MoveResponse)
    assert "revisions before 3 count" in site.move("--cut=true")
    site.wait_equal()


def test_migration_copies_current_keys_even_if_their_history_exceeds_a_quota(
    tmp_path: Path, stack: ExitStack
) -> None:
    """The history exceeds the quota, and its keys come last in the order of a copy."""
    site = Site(tmp_path, stack, has_users=False)
    site.environ["RAFTKV_URL"] = f"http://127.0.0.1:{site.nodes[0].port}"
    site.shell("raftkv quota set q/ --keys 1200")
    site.fill(b"q/old/", 1_000, 0)
    site.fill(b"q/z/", 300, 0)
    site.shell("etcdctl del q/old/ --prefix; etcdctl del q/z/ --prefix")
    site.fill(b"q/new/", 1_100, 0)
    assert "cannot be migrated" in site.move("--cut=true")
    site.wait_equal()


def test_leases_that_expired_in_the_history_are_not_migrated(tmp_path: Path, stack: ExitStack) -> None:
    """One had a key in the copied state, and one got its key later."""
    site = Site(tmp_path, stack, has_users=False)
    for lease in (1, 2, 3):
        site.etcd.call("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=600), pb.LeaseGrantResponse)
        site.shell(f"etcdctl put {lease} held --lease {lease}")
    site.shell("etcdctl lease revoke 1; etcdctl lease revoke 2")
    assert "revisions before 2 count" in site.move("--cut=true", "--history=4")
    site.wait_equal()
    assert site.raftkv.lease_ids() == {3}


def test_migration_resumes_after_any_interruption(tmp_path: Path, stack: ExitStack) -> None:
    """A kill of the command, a compaction, a delete that no command can hold, and the loss of a node."""
    site = Site(tmp_path, stack, has_users=False)
    site.fill(b"a/", 3_000, 100)
    assert "everything can be migrated" in site.move("--check")
    assert site.nodes[0].status()["move"] is None
    site.follow().kill()
    with pytest.raises(CallFailed, match="rejects writes"):
        site.raftkv.call("KV/Put", pb.PutRequest(key=b"x"), pb.PutResponse)
    site.shell(f"etcdctl del a/1 --prefix; etcdctl put a/2 new; etcdctl put {'k' * 600} long; etcdctl put b 1")
    site.shell(f"etcdctl compact {site.etcd.header().revision}")
    mover = site.follow()
    site.wait_equal()
    site.nodes[2].kill_all()
    site.shell("etcdctl del a/ --prefix; etcdctl put b 2; head -c 1400000 /dev/zero | etcdctl put large")
    site.wait_equal()
    mover.send_signal(signal.SIGINT)
    assert mover.wait() == 130
    assert "RaftKV takes writes since" in site.move("--cut=true")
    put = site.raftkv.call("KV/Put", pb.PutRequest(key=b"x"), pb.PutResponse)
    assert put.header.revision == site.etcd.header().revision + 1


def test_a_backlog_of_many_small_changes_is_replayed(tmp_path: Path, stack: ExitStack) -> None:
    """etcd would need longer to split it into fragments than a silent watch is kept."""
    site = Site(tmp_path, stack, has_users=False)
    site.follow().kill()
    site.fill(b"", 90_000, 0)
    assert "copied" not in site.move("--cut=true")
    site.wait_equal()


def test_only_one_store_accepts_writes_during_a_cutover(tmp_path: Path, stack: ExitStack) -> None:
    """A failed cut, and a writer that goes on, leave RaftKV read-only. A later write is reported."""
    site = Site(tmp_path, stack, has_users=False)
    assert "stays read-only" in site.move("--cut=false", status=1)
    mover = site.start("--cut=true")
    while mover.poll() is None:
        site.etcd.call("KV/Put", pb.PutRequest(key=b"a"), pb.PutResponse)
        time.sleep(0.01)
    assert "clients still write" in mover.stdout.read()
    assert site.nodes[0].status()["move"]["phase"] == "following"
    assert "changes 'late'" in site.move("--cut=true", "--switch=etcdctl put late 1", status=1)
    assert not site.raftkv.range(key=b"late").kvs
    site.shell(f"etcdctl compact {site.etcd.header().revision}")
    assert "changes 'late'" in site.move("--switch=touch switched", status=1)
    assert not (tmp_path / "switched").exists()


def test_cutover_detects_a_client_that_only_renews_leases(tmp_path: Path, stack: ExitStack) -> None:
    """Before the cut with --quiet, and otherwise after it."""
    site = Site(tmp_path, stack, has_users=False)
    for lease in (0xA1, 0xB2):
        site.etcd.call("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=600), pb.LeaseGrantResponse)

    def renew_during(mover: subprocess.Popen[str]) -> str:
        while mover.poll() is None:
            site.shell("etcdctl lease keep-alive --once a1")
        assert mover.returncode == 1
        return mover.stdout.read()

    assert "leases a1 in etcd, so RaftKV stays read-only" in renew_during(site.start("--cut=true", "--quiet=4"))
    assert "leases a1 in etcd. These expire in RaftKV" in renew_during(site.start("--cut=true", "--linger=4"))
    site.move("--linger=2")


def test_migration_copies_leases_granted_or_regranted_up_to_the_cutover(tmp_path: Path, stack: ExitStack) -> None:
    """One was granted again with another time, and one without keys expires in etcd while the command waits."""
    site = Site(tmp_path, stack, has_users=False)
    grant = partial(site.etcd.call, "Lease/LeaseGrant", kind=pb.LeaseGrantResponse)
    grant(pb.LeaseGrantRequest(ID=1, TTL=600))
    mover = site.start("--cut=until [ -e cut ]; do sleep 0.1; done; etcdctl lease grant 5", "--quiet=8")
    assert any(line.startswith("following") for line in mover.stdout)
    site.shell("etcdctl lease revoke 1")
    grant(pb.LeaseGrantRequest(ID=1, TTL=900))
    site.shell("etcdctl put a 1 --lease 1; touch cut")
    assert mover.wait() == 0
    assert site.etcd.lease_ids() == {1}
    assert sorted(each.grantedTTL for each in site.raftkv.read_leases(site.raftkv.lease_ids()).values()) == [5, 900]


def test_migration_stops_when_another_run_has_cut_over(tmp_path: Path, stack: ExitStack) -> None:
    """It would go on to report no lag, while the stores drift apart."""
    site = Site(tmp_path, stack, has_users=False)
    first = site.follow()
    site.move("--cut=true", "--ignore-streams")
    assert "has finished the migration" in first.stdout.read()


def test_rerun_of_the_migration_retries_a_failed_switch_command(tmp_path: Path, stack: ExitStack) -> None:
    """The first run has finished the migration, but failed to switch the clients."""
    site = Site(tmp_path, stack, has_users=False)
    assert "send the clients there" in site.move("--cut=true", "--switch=false", status=1)
    site.move("--cut=true", "--switch=touch switched")
    assert (tmp_path / "switched").exists()


def test_revision_with_too_many_keys_blocks_live_migration_but_not_snapshot_conversion(
    tmp_path: Path, stack: ExitStack
) -> None:
    """The revision puts more keys than one command holds. The migration error suggests a fix."""
    site = Site(
        tmp_path,
        stack,
        has_users=False,
        flags=("--max-txn-ops=2000",),
        options={"transport.etcd.txn_operations_max": 200},
    )
    puts = [{"request_put": {"key": b"%d" % n}} for n in range(1_500)]
    site.etcd.call("KV/Txn", pb.TxnRequest(success=puts), pb.TxnResponse)
    assert "1,500 keys" in site.shell("etcdctl snapshot save snapshot.db; raftkv etcd convert snapshot.db backup")
    assert "puts 1,500 keys, beginning with '0', and RaftKV's limit is 200" in site.move("--cut=true", status=2)
    assert "Put any key in etcd" in site.move("--cut=true", "--accept", status=1)
    site.shell("etcdctl put any 1")
    site.move("--cut=true", "--accept")
    site.wait_equal()


def test_cutover_downloads_no_second_etcd_snapshot_if_users_are_unchanged(tmp_path: Path, stack: ExitStack) -> None:
    """Clients wait meanwhile. etcd 3.4 tells this only in its metrics."""
    site = Site(tmp_path, stack, has_users=True)
    site.move("--cut=true")
    assert (tmp_path / "old/etcd.log").read_text().count("sending database snapshot to client") == 1


def test_metrics_of_a_lagging_etcd_member_are_ignored(tmp_path: Path, stack: ExitStack) -> None:
    """One name may lead to several members, and another one may not know of a new password yet."""
    url = stack.enter_context(real_etcd(tmp_path / "old", program=ETCD))
    etcd = stack.enter_context(closing(Server("etcd", url, Credentials())))
    subprocess.run(
        ["etcdctl", f"--endpoints={url}", "--dial-timeout=60s", "--command-timeout=60s", "get", "a"], check=True
    )
    assert etcd.metric("etcd_debugging_auth_revision") is not None
    etcd.header = lambda: pb.ResponseHeader(member_id=1)
    assert etcd.metric("etcd_debugging_auth_revision") is None


def test_migration_errors_for_wrong_address_or_login_suggest_a_fix(tmp_path: Path, stack: ExitStack) -> None:
    """admin.env sets etcdctl's variables for RaftKV, whose token must not reach etcd."""
    site = Site(tmp_path, stack, has_users=False)
    assert "everything can be migrated" in site.move("--check", "--user=root:unused")
    assert "same cluster" in site.move(f"--from={site.nodes[0].url}", status=2)
    assert "pass --cert too" in site.move("--key=token", status=2)
    assert "etcd at https://" in site.move(f"--from={site.url.removeprefix('http://')}", "--cacert=token", status=1)
    site.shell(USERS)
    site.environ["ETCDCTL_USER"] = f"admin:{TOKEN}"
    assert "pass --user" in site.move("--check", status=1)
    (tmp_path / "token").write_text(tokens := f"# while it is replaced\n{TOKEN}\nthe-next-token")
    site.environ |= {"ETCDCTL_USER": f"admin:{tokens}", "ETCDCTL_PASSWORD": "secret"}
    assert "pass --user" in site.move("--check", status=1)
    assert TOKEN not in (tmp_path / "old/etcd.log").read_text()


def test_cutover_copies_lease_and_user_changes_made_since_the_check(tmp_path: Path, stack: ExitStack) -> None:
    """A right that the check has not listed is not widened."""
    site = Site(tmp_path, stack, has_users=True)
    late = """etcdctl lease grant 500 >lease; etcdctl user add bob:late; etcdctl user grant-role bob app
    etcdctl role grant-permission app write x/1 x/5; etcdctl user delete ann"""
    assert "no wider permission is granted" in site.move(f"--cut={late}")
    bob = f"unset ETCDCTL_USER; export ETCDCTL_ENDPOINTS={site.nodes[2].url}; exec 2>&1; etcdctl --user bob:late"
    assert "TTL(500)" in site.shell(f"{bob} lease keep-alive --once $(cut -d' ' -f2 lease)")
    assert "permission denied" in site.shell(f"{bob} get x/3 || true")
    assert "authentication failed" in site.shell(f"{bob} --user ann:correct get app/a || true")


def test_migration_check_refuses_unmigratable_keys(tmp_path: Path, stack: ExitStack) -> None:
    """The check reports the key, and RaftKV is unchanged."""
    site = Site(tmp_path, stack, has_users=False, flags=("--max-request-bytes=2000000",))
    site.shell("head -c 1600000 /dev/zero | etcdctl put huge")
    assert "cannot be migrated: the key 'huge'" in site.move("--accept", "--cut=true", status=2)
    assert site.nodes[0].status()["move"] is None


def test_migration_check_reports_keys_that_violate_quotas_limits_or_schemas(tmp_path: Path, stack: ExitStack) -> None:
    """A quota, a write check and a lowered limit are all listed before anything is copied."""
    guards = {"limits.value_bytes": 100, "write_check.use": ["schema"]}
    site = Site(tmp_path, stack, has_users=False, options=guards)
    site.environ["RAFTKV_URL"] = f"http://127.0.0.1:{site.nodes[0].port}"
    site.shell(
        "raftkv quota set a/ --keys 3 --bytes 500; raftkv quota set a/1 --keys 1; etcdctl put raftkv/schemas/b {"
    )
    site.fill(b"a/", 3, 200)
    found = [line for line in site.move("--cut=true", status=2).splitlines() if line.startswith("cannot be migrated")]
    for line, part in zip(
        found, ["limits.value_bytes"] * 3 + ["609 bytes below 'a/'", "'schema' refuses"], strict=True
    ):
        assert part in line
    assert site.nodes[0].status()["move"] is None


def test_tls_migration_survives_an_etcd_leader_change(tmp_path: Path, stack: ExitStack) -> None:
    """etcd has three members, and asks for a client certificate. The check lists that RaftKV does not."""
    site = Site(tmp_path, stack, has_users=False)
    Authority().issue(tmp_path)
    cluster = [RealEtcd(tmp_path / f"m{number}", program=ETCD, certificates=tmp_path) for number in range(3)]
    members = [stack.enter_context(each.started("--client-cert-auth", members=cluster)) for each in cluster]
    urls = [each.url for each in cluster]
    files = {"ETCDCTL_CACERT": "authority.pem", "ETCDCTL_CERT": "certificate.pem", "ETCDCTL_KEY": "key.pem"}
    site.environ |= {"ETCDCTL_ENDPOINTS": ",".join(urls), **files}
    site.shell("etcdctl put a 1")
    leader = [", true, false" in line for line in site.shell("etcdctl endpoint status").splitlines()].index(True)
    site.environ["ETCDCTL_ENDPOINTS"] = ",".join(sorted(urls, key=lambda url: url != urls[leader]))
    assert "set tls_client_ca_file" in site.move(status=2)
    mover = site.follow("--accept")
    members[leader].kill()
    site.shell("until etcdctl put b 2; do :; done")
    wait_for(lambda: site.raftkv.range(key=b"b").kvs, "the write after the election")
    mover.kill()
    assert "RaftKV takes writes since" in site.move("--cut=true", "--accept")


def test_migration_skips_an_etcd_learner(tmp_path: Path, stack: ExitStack) -> None:
    """The move goes on with the next member, and asks for a voter if there is none."""
    site = Site(tmp_path, stack, has_users=False)
    learner = site.add_learner()
    assert "add a running voter" in site.move(f"--from={learner}", status=1)
    assert "RaftKV takes writes since" in site.move(f"--from={learner},{site.url}", "--cut=true")


def test_cutover_fails_if_auth_was_toggled_since_the_check(tmp_path: Path, stack: ExitStack) -> None:
    """The check has compared the logins of both stores, and that no longer holds."""
    site = Site(tmp_path, stack, has_users=True)
    late = "etcdctl user delete ann; etcdctl auth disable"
    assert "enabled or disabled during the migration" in site.move(f"--cut={late}", status=1)
    assert site.raftkv.call(MOVE, pb.MoveRequest(), pb.MoveResponse).phase == "following"

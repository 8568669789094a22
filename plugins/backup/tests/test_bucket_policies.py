"""Backups, drills and restores in buckets with lifecycle rules or locks."""

import pytest
from raftkv_backup import cli_operations
from raftkv_backup.errors import TargetError
from raftkv_backup.series_listing import time_of
from raftkv_backup.target import Target

from plugins.backup.tests.mock_bucket import ADDRESS, Bucket
from plugins.backup.tests.rig import EPOCH, RECENT, write_credentials
from raftkv_testing.in_memory_store import MachineStore
from tests.support.waiting import until

ARCHIVED_OBJECTS = pytest.mark.parametrize("archived", ["/", "/parts/"], ids=["all objects", "only parts"])
pytestmark = pytest.mark.long


@pytest.fixture
def bucket(tmp_path):
    with Bucket(tmp_path / "target").serving() as bucket:
        write_credentials(tmp_path, bucket.server_port)
        yield bucket


def service(rig, **options):
    credentials = str(rig.folder / "backup.env")
    rig.environ |= {"RAFTKV_BACKUP_TARGET": ADDRESS, "RAFTKV_BACKUP_CREDENTIALS_FILE": credentials}
    return rig.service(target=ADDRESS, credentials_file=credentials, interval_s=0.05, **options)


def drill_and_restore(rig, bucket, *options):
    """Assert that both make the same reads and have the same exit code. Return that code, and both outputs."""
    results, outputs = [], []
    for kind in (["--drill"], []):
        bucket.reads = set()
        folder = rig.folder / f"cluster-{len([*rig.folder.iterdir()])}"
        code, output = rig.command("init", str(folder), *kind, "--restore", ADDRESS, "--hosts", "127.0.0.2", *options)
        results.append((code, bucket.reads if code == 0 else None))  # a failure cancels reads that run ahead
        outputs.append(output)
    assert results[0] == results[1], outputs
    return code, outputs


@ARCHIVED_OBJECTS
def test_archived_old_backup_fails_only_the_restores_that_need_it(play, bucket, archived):
    """`list`, `verify`, a drill and a restore work, and `verify` names the archived backup."""

    async def scenario(rig):
        async with service(rig):
            await rig.put("a")
            old = {name for name in bucket.names() if archived in name}
            await rig.full()
        bucket.archived = old

    rig = play(scenario)
    oldest = rig.catalog.cuts[0]
    code, outputs = drill_and_restore(rig, bucket)
    assert code == 0, outputs
    for output in outputs:
        assert ("keys is incomplete" in output, "--rotate" in output) == (archived == "/", False)
    code, output = rig.command("backups", "list")
    assert (code, "damaged" in output) == (0, False)
    code, output = rig.command("backups", "verify", *RECENT)
    assert (code, f"{oldest.name} is archived" in output) == (0, True), output
    code, outputs = drill_and_restore(rig, bucket, "--at", time_of(oldest).isoformat())
    assert (code, ["is archived; retrieve" in output for output in outputs]) == (1, [True, True]), outputs


def test_archive_check_reads_one_byte_and_treats_access_denied_as_not_archived(bucket, tmp_path):
    """The periodic probe downloads no part, and a part that it may not read stops neither retention nor `verify`."""
    bucket.read = lambda _name: (403, b"<Error><Code>AccessDenied</Code></Error>")
    assert not Target(ADDRESS, tmp_path / "backup.env").is_archived("part")
    assert bucket.reads == {("/bucket/part", "bytes=0-0")}


def test_restore_fails_if_a_needed_increment_is_archived(play, bucket):
    """A restore that needs an archived increment fails, instead of returning the state before it."""

    async def scenario(rig):
        async with service(rig):
            await rig.put("a")
            await rig.put("b")
        bucket.archived = {rig.catalog.cuts[-1].name}

    code, outputs = drill_and_restore(play(scenario), bucket)
    assert (code, ["is archived; retrieve" in output for output in outputs]) == (1, [True, True]), outputs


def test_restore_suggests_key_rotation_if_the_last_key_is_used_only_by_archived_backups(play, bucket):
    """The key file ends with a key that only archived backups use."""

    async def scenario(rig):
        former_key, former_recipient = cli_operations.make_key()
        rig.key_file.write_text(rig.key_file.read_text() + former_key)
        async with service(rig, recipients=(former_recipient,)):
            await rig.put("a")
        bucket.archived = bucket.names()
        async with service(rig):
            await rig.put("b")

    code, outputs = drill_and_restore(play(scenario), bucket)
    assert (code, ["--rotate-backup-key" in output for output in outputs]) == (0, [True, True]), outputs


@ARCHIVED_OBJECTS
@pytest.mark.parametrize("restarts", [True, False], ids=["restarted leader", "running leader"])
def test_idle_leader_makes_a_new_full_backup_if_the_newest_is_archived(play, bucket, archived, restarts):
    """It makes one new full backup, deletes nothing, and later changes are restorable."""

    async def scenario(rig):
        def count_fulls():
            return sum(cut.is_full for cut in rig.catalog.cuts)

        rig.store.put(b"a", b"1")
        async with service(rig, full_interval_s=0.1):
            await rig.saved()
            old = {name for name in bucket.names() if archived in name}
            if not restarts:
                bucket.archived = set(old)
                await until(lambda: count_fulls() > 1)
        bucket.archived = set(old)
        async with service(rig):
            await until(lambda: count_fulls() > 1)
            await rig.put("b")
            await rig.rounds(5)
            assert (count_fulls(), rig.findings, old - bucket.names()) == (2, {}, set())

    rig = play(scenario)
    assert rig.verify()["keys"] == 2
    assert drill_and_restore(rig, bucket)[0] == 0


@pytest.mark.parametrize("overwrites", [False, True], ids=["only deletes it, as Azure", "only overwrites it"])
def test_archived_member_marker_is_written_again(play, bucket, overwrites):
    """Retention stops while a member's marker cannot be read, so the member replaces it in the way that works."""
    bucket.overwrites_archived, bucket.permits_deletes = overwrites, not overwrites
    marker = f"{EPOCH}/members/node1"

    async def scenario(rig):
        async with service(rig):
            await until(lambda: marker in bucket.names())
            content = bucket.read(marker)
            bucket.archived.add(marker)
            await until(lambda: bucket.read(marker) == content or rig.findings)
            await rig.put("a")
            assert (bucket.read(marker), rig.findings) == (content, {})

    play(scenario)


def test_store_rollback_starts_a_new_epoch_even_if_existing_backups_are_archived(play, bucket):
    """A rollback is reported, and the new backups are not hidden behind the archived one."""

    async def scenario(rig):
        for key in (b"a", b"b", b"c"):
            rig.store.put(key, b"1")
        async with service(rig):
            await rig.saved()
        bucket.archived, rig.store = bucket.names(), MachineStore()
        async with service(rig):
            await rig.put("d")
            await until(lambda: "backup_diverged" in rig.findings)

    rig = play(scenario)
    (epoch,) = {each.name for each in rig.target.iterdir()} - {EPOCH}
    assert rig.answer("verify", "--epoch", epoch)["keys"] == 1


@pytest.mark.parametrize("status", [403, 409], ids=["as GCS", "as Azure"])
def test_retried_upload_to_a_write_once_bucket_succeeds_only_with_identical_data(play, bucket, status):
    """Backups continue although the responses to uploads are lost."""
    bucket.lock_status, bucket.loses_responses = status, True

    async def scenario(rig):
        async with service(rig):
            await rig.put("a")
            await rig.put("b")

    rig = play(scenario)
    assert drill_and_restore(rig, bucket)[0] == 0
    with pytest.raises(TargetError, match=f"cannot write to .*{status}"):
        Target(ADDRESS, rig.folder / "backup.env").put(rig.catalog.cuts[0].name, b"other bytes")


def test_deletion_blocked_by_object_lock_is_reported_and_restore_still_works(play, bucket, monkeypatch):
    """Retention fails with a finding, while a drill and a restore work."""
    bucket.lock_status = 403
    monkeypatch.setattr("raftkv_backup.retention._backups_to_keep", lambda catalog, _rules: {*catalog.cuts[-1:]})

    async def scenario(rig):
        async with service(rig):
            await rig.put("a")
            await rig.full()
            await until(lambda: "cannot delete" in rig.findings.get("backup_failed", ""))

    assert drill_and_restore(play(scenario), bucket)[0] == 0

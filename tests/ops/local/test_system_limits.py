"""A store lives within its program's limits, and says what to do if the system keeps it from opening."""

from __future__ import annotations

import errno
import os
import threading

import pytest
from raftkv_storage_lmdb.database import Database

from raftkv_client import Client, Unavailable
from raftkv_core import system
from raftkv_testing.waiting import DEADLINE_S
from tests.ops.local.programs import python, started


def error_of_opening(url):
    with Client(url, timeout=DEADLINE_S) as db, pytest.raises(Unavailable) as refused:
        db.get("a")
    assert refused.value.code == "cannot_open"
    return str(refused.value)


@pytest.mark.parametrize("scheme", ["file", "memory"])
@pytest.mark.parametrize(
    ("number", "advice"),
    [
        (errno.EMFILE, "ulimit -n"),
        (errno.ENOSPC, "free some space"),
        (errno.EROFS, "mount"),
        (errno.ENOLCK, "local file system"),
        (errno.EACCES, "make it writable"),
    ],
)
def test_advice_fits_the_error_of_the_system(tmp_path, monkeypatch, scheme, number, advice):
    """Only missing permissions lead to the advice to make the directory writable."""

    def fail(*_arguments):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(system, "open_file", fail)
    message = error_of_opening(f"{scheme}:{tmp_path}")
    assert message.count(advice) == 1
    assert ("writable" in message) == (number == errno.EACCES)


def test_advice_fits_a_bad_path(tmp_path):
    """A file, a loop of links and a long name each have their own remedy."""
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    assert "a file is in the way" in error_of_opening(f"file:{tmp_path}/file/store")
    assert "symbolic links" in error_of_opening(f"file:{tmp_path}/loop/store")
    assert "shorter path" in error_of_opening(f"file:{tmp_path}/{'x' * 300}")


@pytest.mark.parametrize("name", ["data", "data/storage"])
def test_link_to_an_unmounted_disk_is_named_and_works_once_the_disk_is_back(tmp_path, name):
    """A user who was told to move the link away would get an empty store."""
    url, link = f"file:{tmp_path}/store", tmp_path / "store/node1" / name
    with Client(url, timeout=DEADLINE_S) as db:
        db.put("a", "1")
    link.rename(tmp_path / "unmounted")
    link.symlink_to(tmp_path / "disk")

    message = error_of_opening(url)
    assert f"the target of the link {link} is missing" in message
    assert "move it" not in message

    (tmp_path / "unmounted").rename(tmp_path / "disk")
    with Client(url, timeout=DEADLINE_S) as db:
        assert db.get("a").value == b"1"


def test_refused_thread_is_reported_with_its_limit(tmp_path, monkeypatch):
    """The caller gets `Unavailable`, as for any other store that cannot be opened."""

    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert "ulimit -u" in error_of_opening(f"file:{tmp_path}")


FEW_DESCRIPTORS = """if True:
    import itertools, os, resource, sys
    from raftkv_client import Client, Unavailable

    with Client(f"file:{sys.argv[1]}/imports") as db:
        db.put("a", "1")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    for spare in itertools.count():
        with Client(f"file:{sys.argv[1]}/{spare}") as db:
            resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + spare, limits[1]))
            try:
                db.get("a")
                break
            except Unavailable as error:
                print(error)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
"""


@pytest.mark.long
def test_each_step_of_opening_names_the_descriptor_limit(tmp_path):
    """Wherever the descriptors run out, the advice is to raise the limit."""
    code, output, errors = python("-c", FEW_DESCRIPTORS, tmp_path)
    assert code == 0, errors
    messages = output.splitlines()
    assert len(messages) > 10
    assert [each for each in messages if not each.endswith("`ulimit -n`")] == []


@pytest.mark.parametrize(("limit_bytes", "has_small_steps"), [(None, False), (2_000 << 20, True)])
def test_map_grows_in_small_steps_only_under_a_limit(tmp_path, monkeypatch, limit_bytes, has_small_steps):
    """A map that starts small and could only double would hold less than one that starts as large as possible."""
    monkeypatch.setattr(Database, "grows_in_small_steps", False)
    monkeypatch.setattr(system, "address_space_limit", lambda: limit_bytes)
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.put("a", "1")
    assert Database.grows_in_small_steps == has_small_steps


LIMITED_ADDRESS_SPACE = """if True:
    import resource, sys
    resource.setrlimit(resource.RLIMIT_AS, (2_000 << 20, 2_000 << 20))
    from raftkv_client import Client

    def map_mib(process):
        spans = [line.split()[0].split("-") for line in open(f"/proc/{process}/maps") if "data.mdb" in line]
        return max(int(end, 16) - int(start, 16) for start, end in spans) >> 20

    db = Client(f"file:{sys.argv[1]}", timeout=3_600)
"""
WRITER = """
    db.put("first", "1")
    print(map_mib("self"))
    for line in sys.stdin:
        for number in range(int(line), int(line) + 70):
            db.put(f"key/{number:03}", bytes([number]) * 1_000_000)
        list(db.range("first"))  # waits until a large write buffer is committed
        print(map_mib(open(f"{sys.argv[1]}/node1/data/lock").read().strip()))
"""
READER = """
    print(db.get("first").text)
    for number in range(210):
        while (entry := db.get(f"key/{number:03}")) is None:
            assert db.get("key/000").value == bytes(1_000_000)
        assert entry.value == bytes([number]) * 1_000_000
    print("read all")
"""


@pytest.mark.long
def test_map_starts_small_under_a_limit_and_grows_while_another_process_reads(tmp_path):
    """The map grows in the program, and again in the server that both processes then share."""
    with started("-c", LIMITED_ADDRESS_SPACE + WRITER, tmp_path) as writer:

        def write_from(number):
            print(number, file=writer.stdin, flush=True)
            return int(writer.stdout.readline() or writer.stderr.read())

        assert writer.stdout.readline() == "64\n"
        assert write_from(0) == 128
        with started("-c", LIMITED_ADDRESS_SPACE + READER, tmp_path) as reader:
            assert reader.stdout.readline() == "1\n"
            write_from(70)
            write_from(140)
            assert reader.communicate(timeout=DEADLINE_S) == ("read all\n", "")
        assert write_from(180) > 256
        with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
            db.get("first")
            writer.communicate(timeout=DEADLINE_S)

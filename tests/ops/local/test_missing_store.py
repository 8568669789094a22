"""Neither a command that reads nor background work creates a `file:` store."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing

import pytest

from raftkv_client import AsyncClient, Client, Unavailable
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.ops.local.programs import RAFTKV, python
from tests.support.commands import run_here


@pytest.mark.parametrize("command", ["backup night.backup", "export", "status", "doctor"])
def test_a_folder_without_a_store_is_refused(tmp_path, monkeypatch, command):
    """The error has the absolute path, for a missing folder and an empty one, and nothing is written."""
    monkeypatch.chdir(tmp_path)
    for name in ("stroe", "."):
        done = run_here(*command.split(), environ={"RAFTKV_URL": f"file:{name}"})
        assert (done.returncode, done.stdout, list(tmp_path.iterdir())) == (2, b"", [])
        assert f"there is no store in {tmp_path / name};" in done.stderr.decode()


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "code"), [("get a", 1), ("ls", 0), ("top", 0), ("lock a", 1), ("delete a --dry-run", 0)]
)
def test_reads_of_a_missing_store_warn_and_create_nothing(tmp_path, command, code):
    """They end as on an empty store."""
    status, _output, errors = python(*RAFTKV, *command.split(), "--url", f"file:{tmp_path}/stroe")
    assert (status, list(tmp_path.iterdir())) == (code, [])
    assert f"there is no store in {tmp_path}/stroe" in errors


def test_status_of_a_file_store_shows_no_address(tmp_path):
    """Nothing listens for a `file:` store, which `put` creates without a warning."""
    environ = {"RAFTKV_URL": f"file:{tmp_path}"}
    assert run_here("put", "a", "1", environ=environ).stderr == b""
    found = json.loads(run_here("status", "--json", environ=environ).stdout)
    assert [member["address"] for member in found["cluster"]["members"]] == ["-"]


def test_store_with_a_custom_data_directory_is_recognized(tmp_path):
    """A folder without `node1/data` counts as a store only if its configuration names another place."""
    environ, config = {"RAFTKV_URL": f"file:{tmp_path}"}, tmp_path / "node1/raftkv.toml"
    run_here("put", "a", "1", environ=environ)
    (tmp_path / "node1/data").rename(tmp_path / "node1/moved")
    assert run_here("export", environ=environ).returncode == 2
    config.write_text(config.read_text().replace('"data"', '"moved"'))
    assert run_here("get", "a", environ=environ).stdout == b"1"


def test_background_work_does_not_recreate_a_removed_folder(tmp_path):
    """A closed client's view keeps its values, and neither a watch nor a lock's release makes a store."""
    folder = tmp_path / "store"
    db = Client(f"file:{folder}", timeout=DEADLINE_S)
    db.put("flags/a", "on")
    with db.view("flags/", interval=0.05) as flags, closing(db.watch("b")) as watch, db.lock("a", ttl=600):
        folder.rename(tmp_path / "away")
        db.close()
        wait_for(lambda: "task was using it" in str(flags.last_error), "the view's error")
        with pytest.raises(Unavailable, match="task was using it"):
            watch.wait(DEADLINE_S)
    assert (dict(flags), folder.exists()) == ({"a": "on"}, False)


@pytest.mark.long
def test_async_view_does_not_recreate_a_removed_folder(tmp_path):
    """The view follows the store again once the folder is back."""
    folder = tmp_path / "store"

    async def main():
        async with AsyncClient(f"file:{folder}", timeout=DEADLINE_S) as db, db.view(interval=0.05) as flags:
            away = folder.rename(tmp_path / "away")
            await db.close()
            await asyncio.to_thread(
                wait_for, lambda: "task was using it" in str(flags.last_error), "the view's error"
            )
            assert not folder.exists()
            away.rename(folder)
            await flags.wait_for(await db.put("a", "1"), DEADLINE_S)

    asyncio.run(main())

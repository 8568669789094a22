"""The manual's way to erase a secret leaves its bytes in no file of any member."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.support.cluster import PATIENT, ClusterNode, Nodes, start_all
from tests.support.commands import raftkv, said_here

pytestmark = pytest.mark.long

SECRET = b"password-7f3a9c1e5b2d4086"


def holders(folder: Path) -> set[str]:
    """Return the node and the folder of its data directory, for each file that has the secret."""
    files = [file for file in folder.rglob("*") if file.is_file() and SECRET in file.read_bytes()]
    return {"/".join(file.relative_to(folder).parts[0:3:2]) for file in files}


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "engine",
    ["pysyncobj", "sidecar"],
)
def test_erase_removes_a_deleted_secret_from_all_data_files(tmp_path: Path, engine: str) -> None:
    """It was a value, a large value and a key. The other data, the revisions and the members go on, and a backup
    from another machine is clean as soon as the history is compacted."""
    with closing(Nodes(tmp_path, engine)) as nodes:
        one, two, three = cluster = [*nodes.make("node1", "node2"), *nodes.make("node3", storage="memory")]
        for node in cluster:
            node.configure(nodes.addresses(), bootstrap=node is one, options=PATIENT)
        start_all(*cluster)
        one.put("kept", b"value")
        for key, value in (("a", SECRET), ("b", SECRET * 4_000), (SECRET.decode(), b"")):
            one.put(f"oops/{key}", value)
        assert [node.get("oops/a") for node in cluster] == [SECRET] * 3  # so that each storage has written it
        url, management = f"--url=http://127.0.0.1:{one.port}", f"--url=http://{two.management}"
        assert said_here("delete", "--prefix", "oops/", url).returncode == 0
        assert said_here("backup", tmp_path / "before", management).returncode == 0
        assert said_here("compact", "--yes", management).returncode == 0
        assert said_here("backup", tmp_path / "after", management).returncode == 0
        assert said_here("seal", "--config", one.config, "--yes").returncode == 0
        for node in cluster:
            wait_for(lambda node=node: node.status()["sealed"], "the seal")
        before = one.status()
        assert [node.stop() for node in cluster] == [0, 0, 0]
        found = holders(tmp_path)
        assert {"before", "node1/storage", "node2/storage"} < found, "compaction alone leaves the bytes"
        assert any(each.startswith("node3/") for each in found)

        for node in cluster:
            erased = raftkv("migrate", "--config", node.config, "--erase", "--yes", "--digest", before["digest"])
            assert (erased.returncode, "are erased" in erased.stdout) == (0, True), erased.stderr
        assert holders(tmp_path) == {"before"}
        again = raftkv("migrate", "--config", one.config, "--erase", "--yes")
        assert (again.returncode, "erased nothing" in again.stderr) == (2, True), again.stderr

        start_all(*cluster)
        assert {(each["digest"], each["revision"]) for each in map(ClusterNode.status, cluster)} == {
            (before["digest"], before["revision"])
        }
        three.put("later", b"2")
        assert (two.get("kept"), two.get("later")) == (b"value", b"2")
        assert holders(tmp_path) == {"before"}

"""Changes that would split a cluster are refused, and edits on a host are kept."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv_core.errors import ConfigError
from raftkv_ops.deploy.config_diff import check_peers, check_rolling
from raftkv_ops.deploy.host import Host
from raftkv_ops.deploy.manual_edits import adopt_edits
from raftkv_ops.deploy.ssh import Ssh
from raftkv_ops.init.certificates import Authority, new_key
from raftkv_ops.init.cluster_directory import Cluster, Files
from raftkv_ops.init.staged_files import Draft
from raftkv_ops.init.toml_editing import edit, parse
from tests.ops.init.folders import contents, init

pytestmark = pytest.mark.sidecar


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    init(made := tmp_path_factory.mktemp("c"), "--hosts", "kv1")
    return made


def having(files: Files, text: str) -> Files:
    return files | {"raftkv.toml": edit(files["raftkv.toml"], parse(text.encode(), ""))}


def test_unsafe_rolling_config_change_is_refused_with_the_procedure_to_use(folder: Path) -> None:
    """Each refusal names its recipe."""
    old = contents(folder / "node1")
    for text, recipe in [('consensus.use = "pysyncobj"', "raftkv migrate"), ('storage.use = "memory"', "--add")]:
        with pytest.raises(ConfigError, match=recipe):
            check_rolling("node1", old, having(old, text))
    check_rolling("node1", old, having(old, 'storage.use = "lmdb"'))
    other, secret = Authority.create("other", new_key()), having(old | {"new": b"new"}, 'cluster.secret_file = "new"')
    roots = {"ca.pem": old["ca.pem"] + other.root}
    for new, between, recipe in [
        (secret, having(secret, 'cluster.previous_secret_file = "cluster.secret"'), "previous_secret_file"),
        (
            having(old, 'consensus.sidecar.tls_certificate_file = ""'),
            having(old, "consensus.sidecar.tls_accept_clear_text = true"),
            "tls_accept_clear_text",
        ),
        (old | roots | {"node.pem": other.issue("node1", ["kv1"], new_key())}, old | roots, "append the new root"),
    ]:
        with pytest.raises(ConfigError, match=recipe):
            check_peers("node1", new, old)
        check_peers("node1", between, old)
        check_peers("node1", new, between)


def test_config_edited_on_the_host_is_merged_unless_it_conflicts_with_local_edits(folder: Path) -> None:
    """A host without a record is refused, because it is unknown on which side a file was changed."""
    cluster, deployed = Cluster.read(folder), contents(folder / "node1")

    def adopted(there: Files, here: Files, recorded: Files = deployed) -> Draft:
        host = Host("node1", "kv1", "", Ssh("kv1", ""), "1")
        host.files, host.options, host.recorded = there, parse(there["raftkv.toml"], ""), recorded
        draft = Draft(cluster, {f"node1/{name}": here[name] for name in here})
        adopt_edits(draft, host)
        return draft

    merged = adopted(having(deployed, "log.stall_s = 1"), having(deployed, "log.sync = true"))
    assert merged.options("node1/raftkv.toml").items() >= {("log", "stall_s"): 1, ("log", "sync"): True}.items()
    with pytest.raises(ConfigError, match="Make them equal"):
        adopted(having(deployed, "log.stall_s = 1"), having(deployed, "log.stall_s = 2"))
    there = deployed | {"admin.token": b"there"}
    with pytest.raises(ConfigError, match="Copy the right one"):
        adopted(there, {"admin.token": b"here"})
    assert adopted(there, {}).get("node1/admin.token") == b"there"
    with pytest.raises(ConfigError, match=r"no record .* with release 0\.1\.12"):
        adopted(there, {}, recorded={})

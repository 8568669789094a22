"""The pages for operators match the product's files, metrics, messages, exit codes, commands."""

from __future__ import annotations

import ast
import json
import re
import socket
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from raftkv_core.config.cluster_secret import make_secret
from raftkv_core.registry import Registry
from raftkv_ops import plugin as ops
from raftkv_ops.init.cluster_directory import template
from raftkv_server.cli.errors import ExitCode
from raftkv_server.cli.plugin import COMMANDS
from raftkv_testing.deployment import DEADLINE_S, Deployment, wait_for
from tests.support.cluster import ClusterNode
from tools.docs.check import ROOT
from tools.docs.generated import built

OPERATIONS = (ROOT / "docs/run/operations.md").read_text("utf-8")
METRICS = (ROOT / "docs/reference/metrics.md").read_text("utf-8")
TROUBLESHOOTING = (ROOT / "docs/run/troubleshooting.md").read_text("utf-8")
COMMAND_LINE = (ROOT / "docs/reference/command-line.md").read_text("utf-8")
RULES = (ROOT / "config/prometheus-rules.yml").read_text("utf-8")
BOARD = json.loads((ROOT / "config/grafana-board.json").read_text("utf-8"))
SOURCES = "".join(
    path.read_text("utf-8")
    for folder in ("raftkv_core", "raftkv_ops", "raftkv_server", "plugins")
    for path in sorted([*(ROOT / folder).rglob("*.py"), *(ROOT / folder).rglob("*.go")])
    if "tests" not in path.relative_to(ROOT).parts and not path.name.endswith("_test.go")
)
JOINED_SOURCES = re.sub(r"\"\s*\+?\s*\n\s*f?\"", "", SOURCES)  # split literals, in Python or Go


def messages(text: str) -> list[str]:
    """Return the messages in the first column of the tables. A cell may have several."""
    cells = re.findall(r"^\| (`.+?`(?:, `.+?`)*) \|", text, re.MULTILINE)
    return [message for cell in cells for message in re.findall(r"`(.+?)`", cell)]


MESSAGES = messages(TROUBLESHOOTING)

REFUSALS = {"DataDirectoryError", "DirectoryFull", "DirectoryLocked", "IdentityMismatch", "LogDamaged"}


def part(text: str, title: str) -> str:
    return re.split(r"^##+ ", text.partition(f"# {title}\n")[2], maxsplit=1, flags=re.MULTILINE)[0]


@pytest.mark.long
def test_documented_metrics_match_exported_metrics(tmp_path: Path) -> None:
    """The tables list exactly the metrics that nodes show, with their types."""
    shown = {"raftkv_node_behind_s": "gauge"}  # only a node with peers shows it
    shown["raftkv_node_move_revision"] = "gauge"  # only after a move from etcd
    shown |= {"raftkv_node_observer_lag": "gauge", "raftkv_node_observer_reachable": "gauge"}
    with ClusterNode(tmp_path, etcd=True, options={"transport.http.workers": None}).started() as node:
        node.request("PUT", "/v1/kv/a", b"1")
        quota = ("PUT", "/v1/quotas?prefix=a", b'{"keys_max": 5}', {"Content-Type": "application/json"})
        wait_for(lambda: node.request(*quota).status == 204, "a quota")
        node.request("POST", "/v1/names/red", port=node.management_port)
        node.request("PATCH", "/v1/limits/red", b'{"writes": 5}', {"Content-Type": "application/json"})
        wait_for(lambda: b"_reach_s" in node.request("GET", "/metrics").body, "the time of the put")
        wait_for(lambda: b"_scrub_ended_s" in node.request("GET", "/metrics").body, "the first scrub")
        wait_for(lambda: b"raftkv_quota_" in node.request("GET", "/metrics").body, "its metrics")
        wait_for(lambda: b"_etcd_" in node.request("GET", "/metrics").body, "the metrics of etcd's transport")
        shown.update(re.findall(r"^# TYPE (\S+) (\w+)", node.request("GET", "/metrics").body.decode(), re.MULTILINE))
    assert dict(re.findall(r"^\| `(raftkv_\w+)` \| (\w+) \|", METRICS, re.MULTILINE)) == shown
    shown["raftkv_node_figures_tls_certificates_ending"] = "gauge"  # with TLS; test_encryption.py sees it
    for name in re.findall(r"raftkv_(?:node|http|quota)_\w+", OPERATIONS + RULES):
        assert name in shown or "_services_backup_" in name, name  # plugins/backup/tests see those


def test_every_dashboard_metric_exists() -> None:
    """Each query of the Grafana board names metrics of the tables, which the test above compares with a node. Those
    of the log differ between the engines."""
    of_all_engines = METRICS.replace(part(METRICS, "The log"), "")
    kinds = dict(re.findall(r"^\| `(raftkv_\w+)` \| (\w+) \|", of_all_engines, re.MULTILINE))
    known = {f"{name}_bucket" if kind == "histogram" else name for name, kind in kinds.items()}
    queries = [target["expr"] for panel in BOARD["panels"] for target in panel["targets"]]
    queries += [each["query"] for each in BOARD["templating"]["list"] if each["type"] == "query"]
    assert len(queries) > 20
    for query in queries:
        names = set(re.findall(r"raftkv_\w+", query))
        assert names, query
        assert names <= known, query


@pytest.mark.long
def test_documented_files_match_the_data_directory(tmp_path: Path) -> None:
    """The table lists exactly the files of a data directory in use."""
    with Deployment(tmp_path, storage="lmdb").started() as node:
        names = {f"{path.name}/" if path.is_dir() else path.name for path in node.data.iterdir()}
        running = {path.name for path in (node.data / "run").iterdir()}
    table = part(OPERATIONS, "Files")
    assert set(re.findall(r"^\| `([^`]+)` \|", table, re.MULTILINE)) == names
    (of_run,) = re.findall(r"^\| `run/` \| (.+) \|$", table, re.MULTILINE)
    assert set(re.findall(r"`([^`]+)`", of_run)) == running | {"transferred"}  # a lone node transfers nothing


@pytest.mark.parametrize("message", MESSAGES)
def test_documented_messages_exist_in_the_source(message: str) -> None:
    """Each documented message appears in the source."""
    for fragment in filter(None, (piece.strip() for piece in message.split("…"))):
        assert fragment in JOINED_SOURCES, fragment


def refusals() -> Iterator[str]:
    """Yield the messages with which the code refuses a data directory, with `…` for the variable parts."""
    folders = [ROOT / "raftkv_server" / name for name in ("process", "wal", "node")]
    for path in sorted(path for folder in folders for path in folder.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in REFUSALS:
                parts = node.args[0].values if isinstance(node.args[0], ast.JoinedStr) else node.args[:1]
                text = "".join(str(part.value) if isinstance(part, ast.Constant) else "…" for part in parts)
                if text != "…":  # put together elsewhere
                    yield text


def test_every_data_directory_error_is_documented() -> None:
    """An operator finds a remedy for every reason why a node refuses its directory."""
    documented = messages(part(TROUBLESHOOTING, "Exit status 3: the data directory"))
    for text in refusals():
        found = any(all(piece.strip() in text for piece in message.split("…")) for message in documented)
        assert found or text.startswith("…;"), text


def test_lists_of_messages_checked_against_the_docs_are_not_empty() -> None:
    """The tests above really find the tables and the messages in the source."""
    assert len(MESSAGES) > 20
    assert len(list(refusals())) > 15


def test_every_alert_is_explained() -> None:
    """The table has a remedy for each alert, and lists no others."""
    table = part(OPERATIONS, "The first alarm")
    assert set(re.findall(r"`(Raftkv\w+)`", table)) == set(re.findall(r"alert: (\w+)", RULES))


@pytest.mark.long
@pytest.mark.parametrize("late", ["port", "secret"])
def test_systemd_unit_retries_a_failed_start(late: str, tmp_path: Path) -> None:
    """The unit retries indefinitely after the exit status of a start without its port or secret file."""
    unit = dict(re.findall(r"^(Restart\w*)=(.+)$", template("raftkv.service"), re.MULTILINE))
    assert unit["Restart"] == "on-failure"
    assert 5 * int(unit["RestartSec"]) > 10, "by default systemd gives up after five starts in ten seconds"
    secret = tmp_path / "secret"
    node = Deployment(tmp_path, storage="memory", extra=f'[cluster]\nsecret_file = "{secret}"')
    if late != "secret":
        make_secret(secret)
    with socket.create_server(("127.0.0.1", node.port)) if late == "port" else nullcontext():
        node.start(wait=False)
        status = node.process.wait(DEADLINE_S)
    node.process = None
    assert str(status) not in ["0", *unit["RestartPreventExitStatus"].split()]
    make_secret(secret)
    with node.started():
        assert node.stop() == 0


def test_every_exit_code_is_documented() -> None:
    """The page's table matches the one in the code."""
    documented = re.findall(r"^\| (\d+) \| (.+) \|$", part(COMMAND_LINE, "Exit codes"), re.MULTILINE)
    assert {int(code) for code, _meaning in documented} == set(ExitCode)
    for code, meaning in documented:
        assert f"| {code} | {meaning} |" in SOURCES


def test_every_core_command_is_documented() -> None:
    """The overview says what each is for."""
    for command in (*COMMANDS, *ops.COMMANDS):
        assert re.search(rf"^\| .+ \| .*`raftkv {command.name}(?: \w+)?`", COMMAND_LINE, re.MULTILINE), command.name


def test_every_command_is_in_the_built_reference() -> None:
    """With all plugins installed, each command has a section; a group has one per subcommand."""
    reference = built(COMMAND_LINE)
    for command in Registry.discover().commands():
        assert re.search(rf"^### `raftkv {command.name}(?: \w+)?`$", reference, re.MULTILINE), command.name

"""What `raftkv config check`, the log, the status and the metrics say about a node's TLS files."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import CapturingLogger

from raftkv_core.config import load_config
from raftkv_core.registry import Registry
from raftkv_server.cli import main
from raftkv_server.node.findings import summaries
from raftkv_server.tls.monitor import LOG_INTERVAL_S, TlsMonitor
from tests.support.certificates import Authority

DAY_S = 86_400
AUTHORITY = Authority()
LISTENER, MEMBER = "transport.http.tls_cert_file", "consensus.pysyncobj.tls_certificate_file"
AUTHORITY_KEY = "consensus.pysyncobj.tls_authority_file"


def configure(
    folder: Path, listener: Mapping[str, str] | None, member: Mapping[str, str] | None, more: str = ""
) -> Path:
    lines = [more, "consensus.use = 'pysyncobj'"]
    lines += [f"consensus.pysyncobj.{key} = '{path}'" for key, path in (member or {}).items()]
    if listener:
        lines += [
            f"{LISTENER} = '{listener['tls_certificate_file']}'",
            f"transport.http.tls_key_file = '{listener['tls_key_file']}'",
            "transport.http.insecure = true",
        ]
    (folder / "raftkv.toml").write_text("\n".join(lines))
    return folder / "raftkv.toml"


@pytest.fixture(scope="module")
def registry() -> Registry:
    return Registry.discover()


@pytest.fixture
def monitor(tmp_path: Path, registry: Registry) -> Any:
    def make(listener: Any, member: Any, more: str = "", now_s: Any = time.time) -> TlsMonitor:
        config = load_config(configure(tmp_path, listener, member, more), registry=registry, environ={}).config
        return TlsMonitor(config, registry, now_s)

    return make


def test_valid_or_absent_certificates_raise_no_finding(tmp_path: Path, monitor: Any) -> None:
    """The status tells the two apart, and only TLS has the metric."""
    files = AUTHORITY.issue(tmp_path)
    secure, plain = monitor(files, files), monitor(None, None)
    assert (
        summaries(secure.findings(), "alarms")
        == summaries(secure.findings(), "warnings")
        == summaries(plain.findings(), "alarms")
        == summaries(plain.findings(), "warnings")
        == []
    )
    assert (secure.status()["members"], plain.status()["members"]) == ("tls", "clear")
    assert [each["setting"] for each in secure.status()["certificates"]] == [MEMBER, AUTHORITY_KEY, LISTENER]
    assert secure.metrics() == {
        "certificate_left_seconds": pytest.approx(90 * DAY_S, abs=3_600),
        "certificates_ending": 0,
    }
    assert plain.metrics() == {}


def test_ca_shared_by_clients_and_members_requires_a_cluster_secret(tmp_path: Path, monitor: Any) -> None:
    """A client CA below the members' CA counts as shared. New files count without a restart."""
    files, clients = AUTHORITY.issue(tmp_path), tmp_path / "clients.pem"
    clients.write_bytes(Authority("other").pem)
    more = f"transport.http.tls_client_ca_file = '{clients}'"
    node = monitor(files, files, more)
    assert summaries(node.findings(), "warnings") == []
    for authority in (AUTHORITY, Authority("below", parent=AUTHORITY)):
        clients.write_bytes(authority.pem)
        node.poll(CapturingLogger())
        (warning,) = summaries(node.findings(), "warnings")
        assert "transport.http.tls_client_ca_file" in warning
        assert "set cluster.secret_file" in warning
    assert summaries(monitor(files, files, f"{more}\ncluster.secret_file = 'secret'").findings(), "warnings") == []


def test_expiry_is_reported_14_days_ahead_until_renewal(tmp_path: Path, monitor: Any) -> None:
    """The log repeats the alarm once an hour."""
    now, logger = [time.time()], CapturingLogger()
    node = monitor(AUTHORITY.issue(tmp_path, days=14.1), AUTHORITY.issue(tmp_path / "member"), now_s=lambda: now[0])
    node.poll(logger)
    assert summaries(node.findings(), "alarms") == logger.calls == []
    for step_s, lines in ((0.2 * DAY_S, 1), (LOG_INTERVAL_S - 1, 1), (2, 2)):
        now[0] += step_s
        node.poll(logger)
        assert [call.args[0] for call in logger.calls] == summaries(node.findings(), "alarms") * lines
    assert summaries(node.findings(), "alarms")[0].startswith(f"TLS: {LISTENER} expires on")
    now[0] += 14 * DAY_S
    assert summaries(node.findings(), "alarms")[0].startswith(f"TLS: {LISTENER} expired on")
    assert node.metrics()["certificate_left_seconds"] < 0
    assert node.metrics()["certificates_ending"] == 1
    AUTHORITY.issue(tmp_path)
    node.poll(logger)
    assert summaries(node.findings(), "alarms") == []
    assert logger.calls[-1].args == ("new TLS files are in use",)


def test_short_lived_certificate_gets_a_shorter_warning_period(tmp_path: Path, monitor: Any) -> None:
    """Its authority's end is still announced 14 days ahead."""
    now, notice = [time.time()], "security.certificate_notice_s = 3600"
    node = monitor(None, AUTHORITY.issue(tmp_path, days=1), notice, lambda: now[0])
    assert (summaries(node.findings(), "alarms"), node.metrics()["certificates_ending"]) == ([], 0)
    now[0] += DAY_S - 1_800
    assert (len(summaries(node.findings(), "alarms")), node.metrics()["certificates_ending"]) == (1, 1)
    (alarm,) = summaries(monitor(None, Authority(days=13).issue(tmp_path, days=1), notice).findings(), "alarms")
    assert f"{AUTHORITY_KEY} expires on" in alarm


def test_expiry_of_an_unused_ca_is_ignored(tmp_path: Path, monitor: Any) -> None:
    """An old authority may stay in the file; one above the issuer ends the chain."""
    ending = Authority("ending", days=3)
    files = AUTHORITY.issue(tmp_path)
    Path(files["tls_authority_file"]).write_bytes(ending.pem + AUTHORITY.pem)
    assert summaries(monitor(None, files).findings(), "alarms") == []
    issuer = Authority("issuer", parent=ending)
    files = issuer.issue(tmp_path)
    Path(files["tls_authority_file"]).write_bytes(issuer.pem + ending.pem)
    (alarm,) = summaries(monitor(None, files).findings(), "alarms")
    assert "consensus.pysyncobj.tls_authority_file expires on" in alarm


def test_mismatched_certificate_and_key_raise_an_alarm(tmp_path: Path, monitor: Any) -> None:
    """The metric stays with the certificate that listeners still show, and the log has the cause."""
    node, logger = monitor(None, AUTHORITY.issue(tmp_path, days=20)), CapturingLogger()
    key = (tmp_path / "key.pem").read_bytes()
    AUTHORITY.issue(tmp_path)
    (tmp_path / "key.pem").write_bytes(key)
    node.poll(logger)
    (alarm,) = summaries(node.findings(), "alarms")
    assert "are unusable" in alarm
    assert str(tmp_path) not in alarm
    assert "does not match its key" in logger.calls[-1].args[0]
    assert node.metrics()["certificate_left_seconds"] <= 20 * DAY_S


@pytest.mark.parametrize(
    ("hosts", "settings", "lacks"),
    [
        (["localhost"], "", False),
        (["kv1.example.org"], "", True),
        (["*.EXAMPLE.org"], "transport.http.advertise = 'kv1.example.org:8080'", False),
        (["*.org", "127.0.0.1"], "transport.http.advertise = 'kv1.example.org:8080'", True),
        (["kv1.example.org"], "transport.http.bind = '0.0.0.0:8080'", False),
        (
            ["kv1.example.org"],
            "transport.http.bind = '10.0.0.1:8080'\nnode.raft_advertise = 'kv1.example.org:1'",
            False,
        ),
        (
            ["kv2.example.org"],
            "transport.http.bind = '0.0.0.0:8080'\nnode.raft_advertise = 'kv1.example.org:1'",
            True,
        ),
    ],
)
def test_certificate_without_the_nodes_host_name_is_reported(
    tmp_path: Path, monitor: Any, hosts: list[str], settings: str, lacks: bool
) -> None:
    """Nothing is said if the configuration does not tell the name."""
    warnings = summaries(monitor(AUTHORITY.issue(tmp_path, hosts), None, settings).findings(), "warnings")
    assert any(f"{LISTENER} lacks this node's name" in each for each in warnings) == lacks


def test_certificate_that_peers_would_reject_is_a_warning(tmp_path: Path, monitor: Any) -> None:
    """Another name, another authority, a certificate for servers only, and one from the future."""
    files = Authority("other").issue(tmp_path, ["localhost"], server_only=True)
    Path(files["tls_authority_file"]).write_bytes(AUTHORITY.pem)
    warnings = summaries(monitor(None, files, now_s=lambda: time.time() - 400 * DAY_S).findings(), "warnings")
    expected = ("lacks this node's name, 127.0.0.1", "is not signed by", "clientAuth", "is not valid before")
    assert all(text in warning for text, warning in zip(expected, warnings, strict=True)), warnings


def test_insecure_peer_settings_cause_warnings(tmp_path: Path, monitor: Any) -> None:
    """The cases are TLS for clients only, and the two settings that are meant for the time of a change."""
    files = AUTHORITY.issue(tmp_path)
    (warning,) = summaries(monitor(files, None).findings(), "warnings")
    assert "members send keys and values to each other in clear text; set tls_certificate_file" in warning
    changing = "consensus.pysyncobj.tls_accept_clear_text = true\ncluster.previous_secret_file = 'old'"
    node = monitor(files, files, changing)
    both, secret = summaries(node.findings(), "warnings")
    assert ("tls_accept_clear_text" in both, "previous_secret_file" in secret) == (True, True)
    assert node.status()["members"] == "both"


@pytest.mark.parametrize("setting", [LISTENER, MEMBER])
def test_config_check_rejects_invalid_certificates_and_warns_before_expiry(
    tmp_path: Path, capsys: Any, setting: str
) -> None:
    """An expired certificate or a wrong key is refused; a near expiry or a wrong host name gives a warning."""

    def check(files: dict[str, str]) -> tuple[int, str]:
        path = configure(tmp_path, *((files, None) if setting == LISTENER else (None, files)))
        return main(["config", "check", str(path)]), " ".join(capsys.readouterr().err.split())

    code, said = check(AUTHORITY.issue(tmp_path, days=-1))
    assert (code, f"{setting} expired on" in said) == (2, True), said
    other_key = AUTHORITY.issue(tmp_path / "other")["tls_key_file"]
    code, said = check({**AUTHORITY.issue(tmp_path), "tls_key_file": other_key})
    assert (code, "does not match its key" in said) == (2, True), said
    code, said = check(AUTHORITY.issue(tmp_path, ["kv9.example.org"], days=3))
    assert (code, f"{setting} expires on" in said, f"{setting} lacks this node's name" in said) == (0, True, True)

"""The lock of a host. A local shell stands for ssh, with the host's paths in a temporary folder."""

from __future__ import annotations

import fcntl
import os
import subprocess
from contextlib import closing, suppress

import pytest

from raftkv_core.errors import RaftkvError
from raftkv_ops.deploy import ssh
from raftkv_ops.deploy.host import Host
from raftkv_ops.deploy.rollout import CommandFailed
from raftkv_testing.waiting import wait_for


@pytest.mark.long
def test_deploy_lock_expires_without_heartbeats_once_the_installer_has_exited(tmp_path, monkeypatch):
    """Until then the refusal names the holder. If the holder returns, it can run nothing."""

    def command(_ssh, script):
        return ["sh", "-ec", script.replace("/run/raftkv", f"{tmp_path}/raftkv")]

    monkeypatch.setattr(ssh.Ssh, "_command", command)
    monkeypatch.setattr(ssh, "UPLOADS", uploads := tmp_path / "uploads")
    monkeypatch.setattr(ssh, "SILENCE_S", 3)
    monkeypatch.setattr(ssh, "HEARTBEAT_INTERVAL_S", 0.05)
    with closing(ssh.Ssh("kv1", "")) as first, (tmp_path / "raftkv-install.lock").open("w") as installer:
        first.lock()
        fcntl.flock(installer, fcntl.LOCK_EX)
        monkeypatch.setattr(ssh, "HEARTBEAT_INTERVAL_S", 3_600)
        wait_for(lambda: not any(uploads.iterdir()), "the end of the holder's time")
        with pytest.raises(CommandFailed, match="was lost"):
            first.run("true")
        with closing(ssh.Ssh("kv1", "")) as second, pytest.raises(RaftkvError, match=f"process {os.getpid()}, since"):
            second.lock()
        installer.close()
        wait_for(lambda: not (tmp_path / "raftkv-deploy.holder").exists(), "the release")
        monkeypatch.setattr(ssh, "SILENCE_S", 3_600)
        with closing(ssh.Ssh("kv1", "")) as third:
            third.lock()
            assert third.run("echo works") == b"works\n"


def test_hung_host_times_out(monkeypatch):
    """Neither its lock nor a later command waits for ever, so it blocks no take-over and no deployment."""
    hang = ["tail", "-f", "/dev/null"]
    commands = iter([hang, ["sh", "-c", "echo locked; exec tail -f /dev/null"], hang])
    monkeypatch.setattr(ssh.Ssh, "_command", lambda _ssh, _script: next(commands))
    monkeypatch.setattr(ssh, "HUNG_S", 0.01)
    with closing(ssh.Ssh("kv1", "")) as host, host.limiting_time(), pytest.raises(CommandFailed, match="not answer"):
        host.lock()
    with closing(ssh.Ssh("kv1", "")) as host:
        host.lock()
        with pytest.raises(CommandFailed, match="not answer"), host.limiting_time():
            host.run("true")
        with pytest.raises(CommandFailed, match="was lost"):
            host.run("true")


def test_ssh_timeout_is_still_raised_if_the_caller_suppressed_the_command_error(monkeypatch):
    """`Node.refresh_status` takes any failure for a node that does not run, but the host's lock is gone by then."""
    commands = iter([["sh", "-c", "echo locked; exec tail -f /dev/null"], ["tail", "-f", "/dev/null"]])
    monkeypatch.setattr(ssh.Ssh, "_command", lambda _ssh, _script: next(commands))
    monkeypatch.setattr(ssh, "HUNG_S", 0.01)
    with closing(ssh.Ssh("kv1", "")) as host:
        host.lock()
        with pytest.raises(CommandFailed, match="not answer"), host.limiting_time(), suppress(CommandFailed):
            host.run("raftkv status")


@pytest.mark.parametrize("is_frozen", [True, False])
def test_deploy_lock_on_a_frozen_disk_is_reported_as_an_unresponsive_host(tmp_path, monkeypatch, is_frozen):
    """An earlier run gave the host up, and its script still has the lock. On a sound host, the holder is named."""

    def command(_ssh, script):
        frozen = "touch() { exec tail -f /dev/null; }\n" * is_frozen
        return ["sh", "-ec", frozen + script.replace("/run/raftkv", f"{tmp_path}/raftkv").replace("wait 3", "wait 0")]

    monkeypatch.setattr(ssh.Ssh, "_command", command)
    monkeypatch.setattr(ssh, "UPLOADS", tmp_path / "uploads")
    monkeypatch.setattr(ssh, "HUNG_S", 0.3 if is_frozen else 3_600)
    with (tmp_path / "raftkv-deploy.lock").open("w") as earlier, closing(ssh.Ssh("kv1", "")) as host:
        fcntl.flock(earlier, fcntl.LOCK_EX)
        refusal = "does not answer" if is_frozen else "another deployment"
        with pytest.raises(RaftkvError, match=refusal), host.limiting_time():
            host.lock()


@pytest.mark.parametrize("answer", ["", "echo locked;"], ids=["before the lock", "later"])
def test_hung_host_times_out_with_an_ssh_control_master(tmp_path, monkeypatch, answer):
    """The master of a shared connection keeps the stderr of a killed ssh open until the host ends the session."""
    os.mkfifo(session := tmp_path / "session")
    script = f"cat <&3 >/dev/null & {answer} exec tail -f /dev/null"
    monkeypatch.setattr(ssh.Ssh, "_command", lambda _ssh, _script: ["sh", "-c", f"exec 3<{session}; {script}"])
    monkeypatch.setattr(ssh, "HUNG_S", 0.3)
    with session.open("r+b", buffering=0), closing(ssh.Ssh("kv1", "")) as host:
        if answer:
            host.lock()
        with pytest.raises(CommandFailed, match="not answer"), host.limiting_time():
            host.run("true") if answer else host.lock()


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("echo Warning >&2; echo Permission denied >&2", "^Permission denied$"),
        ("echo Warning >&2; echo Please login as admin", "^Please login as admin"),
    ],
)
def test_failed_ssh_login_reports_the_reason(monkeypatch, script, reason):
    """ssh gives its reason on stderr, and a cloud image on stdout."""
    monkeypatch.setattr(ssh.Ssh, "_command", lambda _ssh, _script: ["sh", "-c", script])
    with closing(ssh.Ssh("kv1", "")) as host, pytest.raises(CommandFailed, match=reason):
        host.lock()


def test_file_on_a_host_is_synced_before_its_rename_and_its_directory_afterwards(tmp_path, monkeypatch):
    """A power loss of the host leaves the old file or the complete new one."""
    recording_sync = 'sync() { command sync "$1"; echo "sync $1 with $(ls host)" >>syncs; }; '

    def run(_ssh, script, content):
        subprocess.run(["sh", "-ec", recording_sync + script], input=content, cwd=tmp_path, check=True)

    monkeypatch.setattr(ssh.Ssh, "run", run)
    Host("node1", "kv1", "kv1", ssh.Ssh("kv1", ""), "cluster").write("host/file", b"content")
    recorded = (tmp_path / "syncs").read_text().splitlines()
    assert recorded == ["sync host/file.new with file.new", "sync host with file"]


def test_lock_that_is_stuck_on_a_hung_disk_is_reported_as_a_hung_host(tmp_path, monkeypatch):
    """sshd still responds there, so only a sync tells that host from one with a running deployment."""
    lock_is_taken = "flock() { false; }; "
    sync_times_out = "sync() { kill $$; }; "

    def command(_ssh, script):
        return ["sh", "-ec", lock_is_taken + sync_times_out + script.replace("/run/raftkv", f"{tmp_path}/raftkv")]

    monkeypatch.setattr(ssh.Ssh, "_command", command)
    monkeypatch.setattr(ssh, "UPLOADS", tmp_path / "uploads")
    with closing(ssh.Ssh("kv1", "")) as host, host.limiting_time(), pytest.raises(CommandFailed, match="not answer"):
        host.lock()

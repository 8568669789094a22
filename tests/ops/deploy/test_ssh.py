"""The lock of a host. A local shell stands for ssh, with the host's paths in a temporary folder."""

from __future__ import annotations

import fcntl
import os
from contextlib import closing

import pytest

from raftkv_core.errors import RaftkvError
from raftkv_ops.deploy import ssh
from raftkv_ops.deploy.rollout import CommandFailed
from raftkv_testing.waiting import wait_for


@pytest.mark.long
def test_a_silent_holder_loses_the_lock_after_its_installer(tmp_path, monkeypatch):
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


def test_a_hung_host_is_given_up(monkeypatch):
    """Neither its lock nor a later command waits for ever, so it blocks no take-over and no deployment."""
    hang = ["tail", "-f", "/dev/null"]
    commands = iter([hang, ["sh", "-c", "echo locked; exec tail -f /dev/null"], hang])
    monkeypatch.setattr(ssh.Ssh, "_command", lambda _ssh, _script: next(commands))
    monkeypatch.setattr(ssh, "HUNG_S", 0.01)
    with closing(ssh.Ssh("kv1", "")) as host, host.limiting_time(), pytest.raises(CommandFailed, match="not answer"):
        host.lock()
    with closing(ssh.Ssh("kv1", "")) as host:
        host.lock()
        with host.limiting_time(), pytest.raises(CommandFailed, match="not answer"):
            host.run("true")
        with pytest.raises(CommandFailed, match="was lost"):
            host.run("true")

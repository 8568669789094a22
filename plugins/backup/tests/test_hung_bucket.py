"""The doctor, with a bucket that takes connections and never answers."""

from __future__ import annotations

import socket
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftkv_backup import cli_operations, verify_and_revert


@pytest.mark.long
def test_doctor_times_out_on_an_unresponsive_bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The doctor reports that the retained backups are not checked, although an upload may take an hour."""
    (key_file := tmp_path / "backup.key").write_text(cli_operations.make_key()[0])
    monkeypatch.setenv("RAFTKV_BACKUP_CREDENTIALS_FILE", str(credentials := tmp_path / "backup.env"))
    monkeypatch.setattr(verify_and_revert, "SILENCE_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as bucket:
        credentials.write_text(
            "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nAWS_REGION=c\nAWS_TIMEOUT=1h\nAWS_ALLOW_HTTP=true\n"
            f"AWS_ENDPOINT_URL=http://127.0.0.1:{bucket.getsockname()[1]}\n"
        )
        (finding,) = verify_and_revert._kept_findings(Mock(own={"cluster_name": "c"}), "s3://bucket/c", key_file)
    assert "are not checked" in finding.summary
    assert "does not answer in time" in finding.summary

"""No line of a credentials file is dropped."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from raftkv_backup.target_address import read_credentials

from raftkv_core.errors import ConfigError


@pytest.mark.parametrize(
    "line", ['AWS_A="hush', "SET AWS_A=hush", "AWS_A: hush", 'export AWS_A="hush";', 'AWS_A="hush\nAWS_B=b"', "hush"]
)
def test_bad_credentials_line_is_reported_by_line_number(tmp_path, line):
    """The error does not quote it."""
    (file := tmp_path / "backup.env").write_text(f"\ufeffAWS_REGION=here\r\n# a comment\n\n{line}\nAWS_C=c\n")
    with pytest.raises(ConfigError, match="line 4 of") as raised:
        read_credentials("s3://bucket", file)
    assert "hush" not in str(raised.value)


def test_credentials_from_a_pipe_can_be_read_twice() -> None:
    """`verify` opens the target twice, and must reach the same server."""
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb"):
        with os.fdopen(writing, "wb") as pipe:
            pipe.write(b"AWS_REGION=here\r\n")
        found = [read_credentials("s3://bucket", Path(f"/dev/fd/{reading}")) for _ in range(2)]
    assert found == [{"AWS_REGION": "here"}] * 2


def test_credentials_file_that_is_not_utf_8_is_refused(tmp_path):
    """The error names the line, instead of a secret being used with a replaced character."""
    (file := tmp_path / "backup.env").write_bytes(b"AWS_REGION=here\nAWS_SECRET_ACCESS_KEY=s\xe9cret\n")
    with pytest.raises(ConfigError, match=r"line 2 of .* save the file as UTF-8"):
        read_credentials("s3://bucket", file)

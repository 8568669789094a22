"""`raftkv-sidecar try`, as the doctor uses it."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftkv_consensus_sidecar_grpc.dry_run import try_members

from raftkv_core.errors import ConfigError


@pytest.mark.parametrize("script", ["echo 'usage: raftkv-sidecar run | version' >&2; exit 2", "exit 139"])
def test_dry_run_refuses_a_binary_that_is_too_old_or_crashes(tmp_path: Path, script: str) -> None:
    """The error names the remedy."""
    program = tmp_path / "sidecar"
    program.write_text(f"#!/bin/sh\n{script}")
    program.chmod(0o700)
    with pytest.raises(ConfigError, match=r"exited with status \d+; install the sidecar of this release"):
        try_members(program, b"{}", {})

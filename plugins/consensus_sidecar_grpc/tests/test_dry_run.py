"""`raftkv-sidecar try`, as the doctor uses it."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftkv_consensus_sidecar_grpc.dry_run import try_members

from raftkv_core.errors import ConfigError


def test_dry_run_reports_a_crashing_binary_but_skips_one_without_dry_run_support(tmp_path: Path) -> None:
    """An old binary cannot do a dry run, but would start."""
    program = tmp_path / "sidecar"
    program.write_text("#!/bin/sh\necho 'usage: raftkv-sidecar run | version' >&2; exit 2")
    program.chmod(0o700)
    assert try_members(program, b"{}", {}) is None
    program.write_text("#!/bin/sh\nexit 139")
    with pytest.raises(ConfigError, match="exited with status 139"):
        try_members(program, b"{}", {})

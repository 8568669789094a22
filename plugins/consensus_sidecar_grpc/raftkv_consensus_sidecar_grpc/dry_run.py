"""Validate the current configuration and TLS files with a dry run of the sidecar: `raftkv-sidecar try`.

Each check is a separate short-lived process, so it cannot disturb the running sidecar. See docs-boundary.md.
"""

from __future__ import annotations

import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from raftkv_core.errors import ConfigError

__all__ = ["check_files", "try_members"]

TIMEOUT_S: Final = 60.0
"""Timeout of a dry run. The sidecar itself gives up on a member after `peer_timeout_ms`, at most 30 seconds."""


class _Result(msgspec.Struct):
    refusal: str = ""
    unreached: dict[str, str] = {}


def check_files(program: Path, files: Mapping[str, str]) -> None:
    """Raise ConfigError if Go cannot use the TLS files."""
    result = _run(program, {"tls": files})
    if result.refusal:
        raise ConfigError(
            f"[consensus.sidecar] the sidecar cannot use its TLS files ({result.refusal}); it needs keys of RSA, "
            "Ed25519, or the curve P-256, P-384 or P-521"
        )


def try_members(program: Path, line: bytes, members: Mapping[str, str]) -> dict[str, str]:
    """Test connections to other members with the sidecar configuration `line`, and return the errors by node id.

    Blocks. Raises ConfigError if a sidecar would reject the configuration.
    """
    result = _run(program, {"config": msgspec.Raw(line), "members": members})
    if result.refusal:
        raise ConfigError(f"the sidecar would refuse its configuration: {result.refusal}")
    return result.unreached


def _run(program: Path, request: Mapping[str, Any]) -> _Result:
    """Run `raftkv-sidecar try`, and return its result."""
    try:
        ended = subprocess.run(  # noqa: S603 - the configured program
            [program, "try"], input=msgspec.json.encode(request), capture_output=True, timeout=TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"the sidecar binary cannot be run: {error}") from error

    if ended.stdout.startswith(b"{"):
        return msgspec.json.decode(ended.stdout, type=_Result)
    raise ConfigError(f"{program} exited with status {ended.returncode}; install the sidecar of this release")

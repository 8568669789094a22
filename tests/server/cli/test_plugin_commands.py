"""A plugin's command ends like the client's own commands."""

from __future__ import annotations

import pytest

from raftkv_client import errors
from raftkv_server.cli.errors import ExitCode, exit_code_of, report

CODES = {
    errors.Unavailable: ExitCode.NOT_APPLIED,
    errors.NoSpace: ExitCode.NOT_APPLIED,
    errors.OutcomeUnknown: ExitCode.OUTCOME_UNKNOWN,
    errors.Forbidden: ExitCode.CONFIGURATION,
    errors.Held: ExitCode.HELD,
    errors.Lost: ExitCode.ERROR,
}


@pytest.mark.parametrize("kind", CODES)
def test_client_error_in_a_plugin_command_keeps_its_exit_code(
    kind: type[Exception], capsys: pytest.CaptureFixture[str]
) -> None:
    """The message is not called unexpected, and cannot control the terminal."""
    assert report(kind("no \x1b[2J")) == exit_code_of(kind("")) == CODES[kind]
    assert capsys.readouterr().err == "raftkv: no \\x1b[2J\n"

"""The progress bar of long commands."""

from __future__ import annotations

import io
import itertools
import sys

import pytest

from raftkv_client.cli.progress_bar import progress_bar


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("unit", "figures"), [("bytes", r"3 MiB of 900 MiB, "), ("keys", "3,145,728 keys of 943,718,400 keys, ")]
)
def test_progress_bar_shows_amount_rate_and_remaining_time(
    monkeypatch: pytest.MonkeyPatch, unit: str, figures: str
) -> None:
    """The title stays text, whatever it contains."""
    monkeypatch.setattr(sys, "stderr", terminal := Terminal())
    monkeypatch.setattr("rich.console.monotonic", itertools.count().__next__)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "200")
    with progress_bar("first", unit=unit) as show:
        for done in range(4):
            show(done << 20, 900 << 20, "[red]\x07")
    last = terminal.getvalue().rpartition("[red]\\x07")[2]
    assert figures in last
    assert "/s, " in last
    assert " left" in last


def test_no_progress_is_printed_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    """Cron would mail it."""
    with progress_bar("backup") as show:
        show(1, 2)
    assert capsys.readouterr() == ("", "")

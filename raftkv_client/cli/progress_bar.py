"""A progress bar for long commands, with the amount done, the rate and the time left.

with progress_bar("backup") as show:
    show(done_bytes, total_bytes)
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol

from raftkv_client.cli.printing import printable
from raftkv_client.health import size

if TYPE_CHECKING:
    from rich.progress import Progress

__all__ = ["ShowProgress", "copy_text", "duration", "progress_bar"]


class ShowProgress(Protocol):
    def __call__(self, done: int, total: int, title: str = ..., /) -> None:
        """Update the progress bar.

        A `total` of 0 makes it indeterminate. `title` overrides the title for this update.
        """


@contextmanager
def progress_bar(title: str, *, unit: str = "bytes", is_shown: bool = True) -> Iterator[ShowProgress]:
    """Show a bar on standard error until the block ends. `unit` is "bytes", or a plural such as "keys".

    Shows nothing without a terminal, where cron would mail it, or without `is_shown`.
    """
    if not (is_shown and sys.stderr.isatty()):
        yield lambda _done, _total, _title="": None
        return

    from rich.console import Console  # noqa: PLC0415 - slow to import, and scripts do not need it
    from rich.progress import BarColumn, Progress, TextColumn  # noqa: PLC0415

    def show(done: int, total: int, title: str = title, /) -> None:
        _update_bar(bar, done, total, title, unit)

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(bar_width=20),
        TextColumn("{task.fields[figures]}", markup=False),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False) as bar:
        bar.add_task(printable(title), total=None, figures="")
        yield show


def _update_bar(bar: Progress, done: int, total: int, title: str, unit: str) -> None:
    """Update the only task of a `rich` progress bar. A `total` of 0 means that the total is unknown."""
    [task] = bar.tasks
    is_new_phase = done < task.completed or bool(total) != bool(task.total)
    if is_new_phase:
        # The task is replaced, so that the earlier phase does not distort the measured rate.
        bar.remove_task(task.id)
        bar.add_task("", total=total or None, completed=done, figures="")
        [task] = bar.tasks
    bar.update(task.id, completed=done, total=total or None, description=printable(title))
    bar.update(task.id, figures=_describe_progress(done, total, task.speed, unit) if total else "")


def _describe_progress(done: int, total: int, rate: float | None, unit: str) -> str:
    """Format the amount done, and the rate and the time left once a rate has been measured."""

    def amount(number: float) -> str:
        return size(number) if unit == "bytes" else f"{number:,.0f} {unit}"

    text = f"{amount(done)} of {amount(total)}"
    if rate:
        text += f", {amount(rate)}/s, {duration(max(0, total - done) / rate)} left"
    return text


def copy_text(copy: Mapping[str, Any]) -> str:
    """Format the progress of a snapshot transfer to a member, as returned by `copy_to`."""
    if copy["lacking_bytes"]:
        return f"its disk lacks {size(copy['lacking_bytes'])} for a snapshot; give it more space"
    text = f"copying the store: {size(copy['done_bytes'])} of {size(copy['total_bytes'])}"
    if copy["left_s"] is None:
        return text
    return f"{text}, {size(copy['rate_bytes'])}/s, {duration(copy['left_s'])} left"


def duration(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7_200 else f"{seconds / 3_600:.1f} h"

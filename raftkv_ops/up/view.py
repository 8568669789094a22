"""The output of `raftkv up`: a live table on a terminal, plain lines elsewhere."""

from __future__ import annotations

import re
import sys
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

__all__ = ["Plain", "Row", "Table", "columns_of", "open_view"]

_GAP: Final = 2
"""Spaces after each column of the table."""
_STYLES: Final = {"ready": "green", "down": "red", "not answering": "red", "DIFFERS": "bold red", "stopped": "dim"}
_MESSAGES_MAX: Final = 20
"""Messages to print again after the terminal's width has changed."""


@dataclass(frozen=True)
class Row:
    """One node's row in the status table of `raftkv up`."""

    name: str
    state: str
    """`starting`, `ready`, `catching up`, `waiting` (for a leader), `not answering`, `restarting`, `stopping`,
    `stopped`, `down`."""
    detail: str = ""
    """The reason for the state, if useful."""
    role: str = ""
    urls: Sequence[tuple[str, str]] = field(default=())
    """Listener and URL, client listener first."""
    pid: int | None = None
    """The node process's id."""
    term: int | None = None
    applied: int | None = None
    """Index of the last applied entry."""
    revision: int | None = None
    writes_s: float | None = None
    lag: int | None = None
    """Committed entries that the node has not applied yet."""
    digest: str = ""
    """`same` if the node agreed with the others at the newest index they have in common, else `DIFFERS`."""


def open_view() -> Plain | Table:
    """Return the status display of `raftkv up`: a live table on a capable terminal, otherwise plain lines."""
    if sys.stdout.isatty():
        from rich.console import Console  # noqa: PLC0415  (slow to import, and plain output does not need it)

        console = Console(highlight=False)
        if not console.is_dumb_terminal:
            return Table(console)
    return Plain()


class Plain:
    """Prints a line for each message and each change of a node's state."""

    def __init__(self) -> None:
        self._shown: dict[str, tuple[str, ...]] = {}
        self._hinted = False

    def say(self, text: str) -> None:
        """Print a message."""
        print(text, flush=True)  # noqa: T201

    def show(self, rows: Sequence[Row], hints: Sequence[str]) -> None:
        """Print the rows that changed. `hints`: commands to try, printed once."""
        for row in rows:
            alarm = row.digest if row.digest != "same" else ""
            role = row.role if len(rows) > 1 and row.state == "ready" else ""
            summary = (row.state, re.sub(r"\d+", "", row.detail), role, alarm)  # a new number alone is not a change
            if self._shown.get(row.name) == summary:
                continue

            self._shown[row.name] = summary
            parts = [f"{row.name}: {row.state}: {row.detail}" if row.detail else f"{row.name}: {row.state}"]
            if role:
                parts.append(f"{role} of term {row.term}")
            if alarm:
                parts.append(f"its digest {alarm}")
            if row.state == "ready":
                parts += [f"{listener} {url}" for listener, url in row.urls]
            if row.pid is not None:
                parts.append(f"pid {row.pid}")
            self.say("  ".join(parts))

        if hints and not self._hinted:
            self._hinted = True
            for hint in hints:
                self.say(hint)

    def close(self) -> None:
        """Do nothing; only `Table` has something to close."""


class Table:
    """Redraws the table in place; messages scroll by above it."""

    def __init__(self, console: Any) -> None:
        self._messages: deque[str] = deque(maxlen=_MESSAGES_MAX)
        self._begin(console)

    def _begin(self, console: Any) -> None:
        from rich.live import Live  # noqa: PLC0415

        self._live = Live(console=console, auto_refresh=False)
        self._live.start()
        self._width = console.width

    def say(self, text: str) -> None:
        self._messages.append(text)
        self._live.console.print(text, markup=False, emoji=False, soft_wrap=True)

    def show(self, rows: Sequence[Row], hints: Sequence[str]) -> None:
        """Redraw the table, with `hints` below it while any node runs."""
        from rich.console import Group  # noqa: PLC0415
        from rich.table import Table as Grid  # noqa: PLC0415
        from rich.text import Text  # noqa: PLC0415

        if self._live.console.width != self._width:
            self._begin_anew()
        table = Grid(box=None, pad_edge=False, padding=(0, _GAP, 0, 0))
        columns = columns_of(rows, self._width)
        for title in columns:
            right = title in _NUMBERS
            table.add_column(title, justify="right" if right else "left", no_wrap=title != "state", overflow="fold")

        for place, row in enumerate(rows):
            styles = {"state": _STYLES.get(row.state, "yellow"), "digest": _STYLES.get(row.digest, "")}
            table.add_row(*(Text(cells[place], style=styles.get(title, "")) for title, cells in columns.items()))

        have_all_ended = all(row.state in {"down", "stopped"} for row in rows)
        below = [] if have_all_ended else ["", *hints, "Ctrl-C stops all nodes; their data stays."]
        self._live.update(Group(table, *map(Text, below)), refresh=True)

    def _begin_anew(self) -> None:
        """Clear the screen: the terminal has re-wrapped the old lines, so their number is unknown."""
        console = self._live.console
        self._live.transient = True
        self._live.stop()
        console.clear()
        self._begin(console)
        for text in self._messages:
            console.print(text, markup=False, emoji=False, soft_wrap=True)

    def close(self) -> None:
        self._live.stop()


_NUMBERS: Final = frozenset({"pid", "term", "applied", "revision", "writes/s", "lag"})


def columns_of(rows: Sequence[Row], width: int) -> dict[str, list[str]]:
    """Return the status table's columns, as cells by title, reduced to fit a terminal of `width` characters.

    Only the state may wrap: a URL on two lines cannot be copied.

    A single node has fewer columns, because some only make sense in comparison. On a narrow terminal, URLs lose their
    host first (a single node keeps its first URL whole, for copying), then whole columns go.
    """
    first, *further = dict.fromkeys(listener for row in rows for listener, _url in row.urls) or [""]
    several = len(rows) > 1
    columns = {
        "node": [row.name for row in rows],
        "state": [f"{row.state}: {row.detail}" if row.detail else row.state for row in rows],
        "role": [row.role or "-" for row in rows],
        **{title: [dict(row.urls).get(title, "-") for row in rows] for title in (first, *further) if title},
        "pid": [_number(row.pid) for row in rows],
        "term": [_number(row.term) for row in rows],
        "applied": [_number(row.applied) for row in rows],
        "revision": [_number(row.revision) for row in rows],
        "writes/s": [_number(row.writes_s) for row in rows],
        "lag": [_number(row.lag) for row in rows],
        "digest": [row.digest or "-" for row in rows],
    }
    if not several:
        for title in ("term", "applied", "lag", "digest"):
            del columns[title]

    shortened = [*further, first] if several and first else further
    for title in shortened:
        if _needed(columns) > width:
            columns[title] = [_port(url) for url in columns[title]]

    if several:
        dropped = [*reversed(further), "revision", "pid", "term", "applied", "writes/s", "lag", "digest", "role"]
    else:
        dropped = ["writes/s", *reversed(further), "revision", "pid", "role"]

    for title in dropped:
        if _needed(columns) > width:
            del columns[title]
    return columns


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.0f}"


def _needed(columns: Mapping[str, Sequence[str]]) -> int:
    """Return the terminal width that a table with these columns needs.

    The state column counts with its longest word, or "restarting", so that columns do not move.
    """
    widths = [max(map(len, (title, *cells))) for title, cells in columns.items() if title != "state"]
    words = " ".join(("restarting", *columns["state"])).split()
    return sum(widths) + max(map(len, words)) + _GAP * len(columns)


def _port(url: str) -> str:
    """Shorten a URL to its port, `:6000`."""
    return f":{url.rpartition(':')[2]}" if "://" in url else url

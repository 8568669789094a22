"""The output of `raftkv up`: a live table on a terminal, plain lines elsewhere."""

from __future__ import annotations

import re
import sys
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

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
        """Print a line for each node whose state has changed. `hints` are commands to try, and are printed once."""
        for row in rows:
            digest_alarm = row.digest if row.digest != "same" else ""
            role = row.role if len(rows) > 1 and row.state == "ready" else ""
            # A new number alone, such as the progress of catching up, is not worth a line.
            summary = (row.state, re.sub(r"\d+", "", row.detail), role, digest_alarm)
            if self._shown.get(row.name) != summary:
                self._shown[row.name] = summary
                self.say(_format_line(row, role, digest_alarm))

        if hints and not self._hinted:
            self._hinted = True
            for hint in hints:
                self.say(hint)

    def close(self) -> None:
        """Do nothing; only `Table` has something to close."""


def _format_line(row: Row, role: str, digest_alarm: str) -> str:
    """Return a node's state as one line. An empty `role` or `digest_alarm` is left out."""
    parts = [f"{row.name}: {row.state}: {row.detail}" if row.detail else f"{row.name}: {row.state}"]
    if role:
        parts.append(f"{role} of term {row.term}")
    if digest_alarm:
        parts.append(f"its digest {digest_alarm}")
    if row.state == "ready":
        parts += [f"{listener} {url}" for listener, url in row.urls]
    if row.pid is not None:
        parts.append(f"pid {row.pid}")
    return "  ".join(parts)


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

        was_terminal_resized = self._live.console.width != self._width
        if was_terminal_resized:
            self._redraw_from_scratch()
        table = Grid(box=None, pad_edge=False, padding=(0, _GAP, 0, 0))
        columns = columns_of(rows, self._width)
        for title in columns:
            justify: Literal["right", "left"] = "right" if title in _NUMERIC_COLUMNS else "left"
            # Only the state may wrap, because a URL on two lines cannot be copied.
            table.add_column(title, justify=justify, no_wrap=title != "state", overflow="fold")

        for row_index, row in enumerate(rows):
            styles = {"state": _STYLES.get(row.state, "yellow"), "digest": _STYLES.get(row.digest, "")}
            table.add_row(*(Text(cells[row_index], style=styles.get(title, "")) for title, cells in columns.items()))

        have_all_ended = all(row.state in {"down", "stopped"} for row in rows)
        below = [] if have_all_ended else ["", *hints, "Ctrl-C stops all nodes; their data stays."]
        self._live.update(Group(table, *map(Text, below)), refresh=True)

    def _redraw_from_scratch(self) -> None:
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


_NUMERIC_COLUMNS: Final = frozenset({"pid", "term", "applied", "revision", "writes/s", "lag"})


def columns_of(rows: Sequence[Row], width: int) -> dict[str, list[str]]:
    """Return the status table's columns, as cells by title, reduced to fit a terminal of `width` characters.

    On a narrow terminal, URLs first lose their hosts, and then the least useful columns are dropped.
    """
    listeners = list(dict.fromkeys(listener for row in rows for listener, _url in row.urls))
    columns = _all_columns(rows, listeners)
    client_listener, other_listeners = listeners[:1], listeners[1:]
    if len(rows) > 1:
        shortened = [*other_listeners, *client_listener]
        dropped = [
            *reversed(other_listeners),
            "revision",
            "pid",
            "term",
            "applied",
            "writes/s",
            "lag",
            "digest",
            "role",
        ]
    else:
        # These columns are useful only for comparing nodes.
        for title in ("term", "applied", "lag", "digest"):
            del columns[title]
        # A single node keeps its main URL whole, for copying.
        shortened = other_listeners
        dropped = ["writes/s", *reversed(other_listeners), "revision", "pid", "role"]

    for title in shortened:
        if _needed_width(columns) > width:
            columns[title] = [_port_only(url) for url in columns[title]]
    for title in dropped:
        if _needed_width(columns) > width:
            del columns[title]
    return columns


def _all_columns(rows: Sequence[Row], listeners: Sequence[str]) -> dict[str, list[str]]:
    return {
        "node": [row.name for row in rows],
        "state": [f"{row.state}: {row.detail}" if row.detail else row.state for row in rows],
        "role": [row.role or "-" for row in rows],
        **{listener: [dict(row.urls).get(listener, "-") for row in rows] for listener in listeners},
        "pid": [_number(row.pid) for row in rows],
        "term": [_number(row.term) for row in rows],
        "applied": [_number(row.applied) for row in rows],
        "revision": [_number(row.revision) for row in rows],
        "writes/s": [_number(row.writes_s) for row in rows],
        "lag": [_number(row.lag) for row in rows],
        "digest": [row.digest or "-" for row in rows],
    }


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.0f}"


def _needed_width(columns: Mapping[str, Sequence[str]]) -> int:
    """Return the terminal width that a table with these columns needs.

    The state column counts with its longest word, or "restarting", so that columns do not move.
    """
    widths = [max(map(len, (title, *cells))) for title, cells in columns.items() if title != "state"]
    words = " ".join(("restarting", *columns["state"])).split()
    return sum(widths) + max(map(len, words)) + _GAP * len(columns)


def _port_only(url: str) -> str:
    """Shorten a URL to its port, `:6000`."""
    return f":{url.rpartition(':')[2]}" if "://" in url else url

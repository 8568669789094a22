"""Displays the catch-up progress of a joining node, for `raftkv members add` and `replace`."""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import typer

from raftkv_client.cli.cluster.member_statuses import ask_node
from raftkv_client.cli.connection_options import Connect, document
from raftkv_client.cli.printing import printable
from raftkv_client.cli.progress_bar import ShowProgress, copy_text
from raftkv_client.errors import ClientError
from raftkv_client.health.snapshot_transfers import copy_to

__all__ = ["Newcomer"]

_POLL_INTERVAL_S: Final = 0.3
_SURVEY_INTERVAL_S: Final = 1.0
_REPEAT_S: Final = 30.0


class Newcomer:
    """Displays a new member's catch-up progress: a bar on a terminal, and periodic log lines elsewhere."""

    def __init__(self, node_id: str, connect: Connect, show: ShowProgress) -> None:
        self._node_id = node_id
        self._connect = connect
        self._show = show
        self._draw_lock = threading.Lock()
        self._printed = ("", "", 0.0)
        """The step, text and time of the last line."""
        self._snapshot_progress: Mapping[str, Any] | None = None
        self._failure = ""
        """The leader's report of why snapshot transfers to the new member fail."""
        self._surveyed_at = -math.inf
        self._done_bytes = 0
        self._lag = math.inf
        self.advanced_at = time.monotonic()
        """When the new member last made progress."""

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Poll and display the new member's progress on a thread while the block runs."""
        done = threading.Event()

        def watch() -> None:
            while not done.wait(_POLL_INTERVAL_S):
                with suppress(ClientError):  # the change reports its own errors
                    self._poll()

        watching = threading.Thread(target=watch)
        watching.start()
        try:
            yield
        finally:
            done.set()
            watching.join()

    def say(self, step: str, text: str) -> None:
        """Show a status line. Without a terminal, print new text for the same `step` at most once per `_REPEAT_S`."""
        if sys.stderr.isatty():
            self._draw(0, 0, text)
            return
        last_step, last_text, printed_at = self._printed
        is_update_due = text != last_text and time.monotonic() >= printed_at + _REPEAT_S
        if step != last_step or is_update_due:
            self._printed = step, text, time.monotonic()
            typer.echo(printable(text), err=True)

    def _draw(self, done: int, total: int, title: str) -> None:
        with self._draw_lock:  # the command's thread and the watching one both draw
            self._show(done, total, title)

    def _poll(self) -> None:
        """Report how far the new member is: first in receiving the snapshot, then in catching up with the log."""
        node_id = self._node_id
        with self._connect() as db:
            members = db.ask("GET", "/v1/members", read=document)["members"]

        member = next((each for each in members if each["node_id"] == node_id), None)
        if member is None or member["role"] != "learner":
            return

        is_receiving_log = member["match_index"] and member["lag"] is not None
        if is_receiving_log:
            self._record_progress(self._done_bytes, member["lag"])
            self.say("log", f"{node_id}: {member['lag']:,} entries behind")
            return

        self._survey()
        transfer = self._snapshot_progress
        if transfer is not None:
            self._record_progress(transfer["done_bytes"], self._lag)

        if self._failure:
            self.say("failure", self._failure + (f"; now {copy_text(transfer)}" if transfer else ""))
        elif transfer is not None:
            if sys.stderr.isatty() and not transfer["lacking_bytes"]:
                self._draw(transfer["done_bytes"], transfer["total_bytes"], f"copying to {node_id}")
            else:
                self.say("room" if transfer["lacking_bytes"] else "figures", f"{node_id}: {copy_text(transfer)}")
        elif not member["reachable"] and not self._done_bytes:
            self.say("silent", f"{node_id}: no answer yet at {member['address']}; is it running?")
        elif not self._done_bytes:
            self.say("copy", f"{node_id}: copying the store")

    def _survey(self) -> None:
        """Fetch the snapshot transfer's progress from the cluster status, at most once per `_SURVEY_INTERVAL_S`."""
        if time.monotonic() >= self._surveyed_at + _SURVEY_INTERVAL_S:
            self._surveyed_at = time.monotonic()
            self._snapshot_progress = None
            with suppress(ClientError), self._connect() as db:  # a join token lacks the permission for this request
                survey = ask_node(db)
                self._snapshot_progress = copy_to(survey, self._node_id)
                findings = survey.statuses.get(survey.leader or "", {}).get("findings", ())
                self._failure = "; ".join(each["summary"] for each in findings if each["check"] == "copy_failed")

    def _record_progress(self, done_bytes: int, lag: float) -> None:
        if done_bytes > self._done_bytes or lag < self._lag:
            self.advanced_at = time.monotonic()
        self._done_bytes = max(self._done_bytes, done_bytes)
        self._lag = min(self._lag, lag)

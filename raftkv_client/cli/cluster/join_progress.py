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

__all__ = ["JoinProgress"]

_POLL_INTERVAL_S: Final = 0.3
_SURVEY_INTERVAL_S: Final = 1.0
_REPEAT_S: Final = 30.0


class JoinProgress:
    """Displays a new member's catch-up progress: a bar on a terminal, and periodic log lines elsewhere."""

    def __init__(self, node_id: str, connect: Connect, show: ShowProgress) -> None:
        self._node_id = node_id
        self._connect = connect
        self._show = show
        self._draw_lock = threading.Lock()
        self._printed = ("", "", 0.0)
        """The step, text and time of the last line."""
        self._snapshot_progress: Mapping[str, Any] | None = None
        self._transfer_failure = ""
        """The leader's report of why snapshot transfers to the new member fail."""
        self._surveyed_at = -math.inf
        self._done_bytes = 0
        self._lag = math.inf
        self.last_progress_at = time.monotonic()
        """When the new member last made progress."""

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Poll and display the new member's progress on a thread while the block runs."""
        done = threading.Event()

        def watch() -> None:
            while not done.wait(_POLL_INTERVAL_S):
                # The request that adds the member reports its own errors.
                with suppress(ClientError):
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
        # Both the command's thread and the polling thread draw.
        with self._draw_lock:
            self._show(done, total, title)

    def _poll(self) -> None:
        """Report how far the new member is: first in receiving the snapshot, then in catching up with the log."""
        with self._connect() as db:
            members = db.ask("GET", "/v1/members", read=document)["members"]

        member = next((each for each in members if each["node_id"] == self._node_id), None)
        if member is None or member["role"] != "learner":
            # The node has not been added yet, or it has caught up.
            return

        is_receiving_log = member["match_index"] and member["lag"] is not None
        if is_receiving_log:
            self._record_progress(self._done_bytes, member["lag"])
            self.say("log", f"{self._node_id}: {member['lag']:,} entries behind")
        else:
            self._refresh_snapshot_progress()
            self._report_snapshot_phase(member)

    def _report_snapshot_phase(self, member: Mapping[str, Any]) -> None:
        """Show the snapshot transfer to a new member: its failure, its progress, or that it has not started."""
        transfer = self._snapshot_progress
        if transfer is not None:
            self._record_progress(transfer["done_bytes"], self._lag)

        has_received_nothing = self._done_bytes == 0
        if self._transfer_failure:
            current_attempt = f"; now {copy_text(transfer)}" if transfer else ""
            self.say("failure", self._transfer_failure + current_attempt)
        elif transfer is not None:
            self._show_transfer(transfer)
        elif has_received_nothing and not member["reachable"]:
            self.say("silent", f"{self._node_id}: no answer yet at {member['address']}; is it running?")
        elif has_received_nothing:
            self.say("copy", f"{self._node_id}: copying the store")

    def _show_transfer(self, transfer: Mapping[str, Any]) -> None:
        """Show a snapshot transfer as a bar; as text without a terminal, or if the member lacks disk space."""
        if transfer["lacking_bytes"]:
            self.say("room", f"{self._node_id}: {copy_text(transfer)}")
        elif sys.stderr.isatty():
            self._draw(transfer["done_bytes"], transfer["total_bytes"], f"copying to {self._node_id}")
        else:
            self.say("figures", f"{self._node_id}: {copy_text(transfer)}")

    def _refresh_snapshot_progress(self) -> None:
        """Fetch the snapshot transfer's progress from the cluster status, at most once per `_SURVEY_INTERVAL_S`."""
        if time.monotonic() >= self._surveyed_at + _SURVEY_INTERVAL_S:
            self._surveyed_at = time.monotonic()
            self._snapshot_progress = None
            # A join token lacks the permission for this request.
            with suppress(ClientError), self._connect() as db:
                survey = ask_node(db)
                self._snapshot_progress = copy_to(survey, self._node_id)
                findings = survey.statuses.get(survey.leader or "", {}).get("findings", ())
                self._transfer_failure = "; ".join(
                    each["summary"] for each in findings if each["check"] == "copy_failed"
                )

    def _record_progress(self, done_bytes: int, lag: float) -> None:
        if done_bytes > self._done_bytes or lag < self._lag:
            self.last_progress_at = time.monotonic()
        self._done_bytes = max(self._done_bytes, done_bytes)
        self._lag = min(self._lag, lag)

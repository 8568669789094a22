"""Runs one sidecar process, and forwards its log.

Start it from the node's main thread, because the kernel kills it when the thread that started it ends. Its standard
input is a socket, which carries a line of configuration and then frames (frame_socket.py). When the node is gone, the
sidecar reads the end of that socket and exits.
"""

from __future__ import annotations

import asyncio
import os
import socket
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from raftkv_consensus_sidecar_grpc.frame_socket import FrameSocket
from raftkv_core import system

__all__ = ["BAD_ADDRESS", "BAD_CONFIGURATION", "BAD_DISK", "STATE_MISMATCH", "Child", "ExitStatus"]

BAD_CONFIGURATION: Final = 64
STATE_MISMATCH: Final = 65
"""The identity or position does not match; another attempt would fail too."""

BAD_ADDRESS: Final = 69
"""An address is in use, perhaps by a sidecar that is still exiting."""
BAD_DISK: Final = 74

LINE_BYTES_MAX: Final = 1 << 20
LOG_DRAIN_TIMEOUT_S: Final = 1.0
"""Timeout for reading the remaining log of an exited sidecar; another process may still hold the pipe open."""

_REFUSAL_FIELDS: Final = {"a connection was refused": "reason", "failed to make requestVote RPC": "error"}
"""Log messages of a sidecar after a failed handshake with a member, and the field that holds the reason."""

_LEVELS: Final = {"DEBUG": "debug", "INFO": "info", "WARN": "warning", "ERROR": "error"}


class ExitStatus(NamedTuple):
    """How a sidecar exited. `status` is negative for a signal; `reason` is text for users."""

    status: int
    reason: str

    @property
    def is_permanent(self) -> bool:
        """Whether a restarted sidecar would fail in the same way."""
        return self.status in (BAD_CONFIGURATION, STATE_MISMATCH)

    def __str__(self) -> str:
        how = f"was killed by signal {-self.status}" if self.status < 0 else f"exited with status {self.status}"
        return f"the sidecar {how}{': ' if self.reason else ''}{self.reason}"


def _environment() -> dict[str, str]:
    """Return the sidecar's environment, in which GOMAXPROCS defaults to half the usable cores (see DESIGN.md)."""
    threads = os.environ.get("GOMAXPROCS") or str(max(1, system.usable_cores() // 2))
    return {**os.environ, "GOMAXPROCS": threads}


class Child:
    """A sidecar child process. `ended` is done once it has exited and its log was read to the end."""

    def __init__(self, process: Process, logger: Any) -> None:
        self._process = process
        self._logger = logger.bind(process="sidecar")
        self._exit_reason = ""
        self.refusal = ""
        """Why this sidecar and another member refuse each other, from its newest log line about it."""
        self.pid: Final = process.pid
        self.ended: asyncio.Future[ExitStatus] = asyncio.ensure_future(self._wait_for_exit())

    @classmethod
    async def start(cls, command: Sequence[str], line: bytes, frames: FrameSocket, logger: Any) -> Child:
        """Start the process. Raises OSError if that fails."""
        ours, its = socket.socketpair()
        with its:
            await asyncio.get_running_loop().create_unix_connection(lambda: frames, sock=ours)
            # If the process exits before reading this, its exit status gives the reason.
            frames.send_configuration(line)
            try:
                # It joins the node's process group, which the supervisor clears when the node is gone.
                process = await asyncio.create_subprocess_exec(
                    *command,
                    env=_environment(),
                    stdin=its.fileno(),
                    stdout=DEVNULL,
                    stderr=PIPE,
                    limit=LINE_BYTES_MAX,
                )
            except BaseException:
                frames.close()
                raise

        return cls(process, logger)

    async def _wait_for_exit(self) -> ExitStatus:
        reading = asyncio.ensure_future(self._read_log())
        status = await self._process.wait()
        await asyncio.wait((reading,), timeout=LOG_DRAIN_TIMEOUT_S)
        reading.cancel()
        return ExitStatus(status, self._exit_reason)

    def terminate(self) -> None:
        """Send SIGTERM, so that the sidecar exits without transferring leadership."""
        with suppress(ProcessLookupError):
            self._process.terminate()

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            self._process.kill()

    # ---------------------------------------------------------------- its log

    async def _read_log(self) -> None:
        """Forward each line of the sidecar's standard error to the node's log, until the pipe closes."""
        assert self._process.stderr is not None
        while True:
            try:
                line = await self._process.stderr.readline()
            except ValueError:
                # `readline` raises this for a line that exceeds the stream's limit.
                self._logger.warning("a line of the sidecar's log is too long to show")
                continue
            if not line:
                return
            text = line.decode("utf-8", "replace").strip()
            if text:
                self._forward_log_line(text)

    def _forward_log_line(self, text: str) -> None:
        """Write one of the sidecar's JSON log lines to the node's log, and remember any reason for its exit."""
        try:
            fields = msgspec.json.decode(text, type=dict[str, Any])
        except msgspec.DecodeError:
            # Plain text comes from a Go panic, whose first line gives the cause.
            self._exit_reason = self._exit_reason or text
            self._logger.error(text)
            return

        message = str(fields.pop("msg", ""))
        self._record_handshake_failure(message, fields)
        level = _LEVELS.get(str(fields.pop("level", "INFO")), "info")
        fields.pop("time", None)
        if fields.pop("fatal", False):
            self._exit_reason = message
        if "event" in fields:
            # structlog reserves this name for the message.
            fields["event_"] = fields.pop("event")
        getattr(self._logger, level)(message, **fields)

    def _record_handshake_failure(self, message: str, fields: dict[str, Any]) -> None:
        """Set `refusal` if a log record reports a failed handshake with a member, as opposed to a closed port."""
        reason_field = _REFUSAL_FIELDS.get(message, "")
        reason = str(fields.get(reason_field, ""))
        if " refused: " in reason or "certificate" in reason:
            self.refusal = reason

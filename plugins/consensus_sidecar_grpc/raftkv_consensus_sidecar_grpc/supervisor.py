"""Keep a sidecar running: restart it whenever it exits, each time with a new session.

No request goes to a sidecar before it has the node's state, and calls from earlier sidecars are refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

import grpc

from raftkv_consensus_sidecar_grpc.binary import REMEDY, find_program
from raftkv_consensus_sidecar_grpc.fsm_service import FsmService
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.listen_addresses import Sockets
from raftkv_consensus_sidecar_grpc.plugin import SidecarSettings
from raftkv_consensus_sidecar_grpc.process import BAD_ADDRESS, BAD_CONFIGURATION, BAD_DISK, STATE_MISMATCH, ExitStatus
from raftkv_consensus_sidecar_grpc.proto_conversion import node_state, timeout_ms
from raftkv_consensus_sidecar_grpc.session import CallFailed, NotStarted, Session, SidecarExited
from raftkv_consensus_sidecar_grpc.sidecar_config_writer import Configuration
from raftkv_core.errors import (
    ConfigError,
    DataDirectoryError,
    DirectoryFull,
    IdentityMismatch,
    RaftkvError,
    Unavailable,
)
from raftkv_core.generations import free_bytes
from raftkv_core.interfaces.consensus import ConsensusContext

__all__ = ["Supervisor", "startup_error"]

BACKOFF_MIN_S: Final = 0.1
BACKOFF_MAX_S: Final = 5.0
HEALTHY_AFTER_S: Final = 30.0
"""A sidecar that ran this long was healthy: its successor starts after the shortest backoff."""
FIRST_START_ATTEMPTS: Final = 4
"""Maximum attempts to start the first sidecar: the sidecar of the node's previous run may still be exiting."""

REFUSE_TIMEOUT_S: Final = 5.0
"""Timeout for telling a sidecar that it must not lead. Normally that takes no time."""

TRANSFER_SHARE: Final = 0.5
EXIT_SHARE: Final = 0.75
"""Fractions of the shutdown timeout by which the sidecar must transfer leadership, and exit. Then it is killed."""


class Supervisor:
    """Starts, watches, restarts and stops the node's sidecar; see the module."""

    def __init__(
        self,
        context: ConsensusContext,
        settings: SidecarSettings,
        fsm_service: FsmService,
        *,
        watch: Callable[[Session], Coroutine[Any, Any, None]],
        lost: Callable[[], None],
    ) -> None:
        """Locate the sidecar binary and prepare its configuration, without starting it.

        `watch` runs for each started sidecar; `lost` is called when a sidecar has exited.
        """
        self._context = context
        self._settings = settings
        self._fsm_service = fsm_service
        self._watch = watch
        self._on_lost = lost
        self._configuration = Configuration(context, settings)
        self._program = find_program(settings.program_file)
        self._program_stat_at_start = self._stat_program()
        self.stopping = False
        self._sockets: Sockets | None = None
        self._first_sidecar: tuple[Session, pb.HelloResponse] | None = None
        self._session: Session | None = None
        self._spawned_at = 0.0
        self._backoff_s = BACKOFF_MIN_S
        self._supervising: asyncio.Task[None] | None = None
        self.serving: Session | None = None
        """The sidecar that takes requests: it runs and has the node's state."""
        self.reason = "the node has not started"
        """Why `serving` is None."""
        self.restarts = 0
        self._reason_not_to_lead: str | None = None
        """Why this node must not lead; None if it may."""

    # ---------------------------------------------------------------- the first sidecar

    async def spawn_first(self) -> tuple[Session, pb.HelloResponse]:
        """Spawn the node's first sidecar process once, with retries, and return its session and handshake response.

        The sidecar has not started Raft yet. Raises ConfigError, IdentityMismatch, DirectoryFull or Unavailable.
        """
        attempts = 0
        while self._first_sidecar is None:
            attempts += 1
            is_last_attempt = attempts == FIRST_START_ATTEMPTS
            try:
                self._first_sidecar = await self._spawn_sidecar()
            except SidecarExited as error:
                # The sidecar has already waited for a busy port, so a retry would only delay the error.
                is_port_busy = error.exit.status == BAD_ADDRESS
                if error.exit.is_permanent or is_port_busy or is_last_attempt:
                    raise startup_error(error) from error
                self._raise_if_disk_full(error.exit)
                await self._back_off()
            except NotStarted as error:
                if is_last_attempt:
                    raise Unavailable(str(error)) from error
                await self._back_off()

        return self._first_sidecar

    async def prepare_respawn(self, ended: SidecarExited) -> None:
        """Back off for a respawn after the sidecar exited before starting Raft.

        Raises if the failure is permanent.
        """
        if ended.exit.is_permanent:
            raise startup_error(ended) from ended
        self._context.logger.error("the sidecar exited", status=ended.exit.status, reason=ended.exit.reason)
        self._first_sidecar = None
        await self._back_off()

    def _raise_if_disk_full(self, exited: ExitStatus) -> None:
        """Raise DirectoryFull if the disk is full.

        The node then serves its data, and restarts once there is free space.
        """
        directory = self._context.directory
        if exited.status == BAD_DISK and free_bytes(directory) < self._settings.log_segment_bytes:
            raise DirectoryFull(f"no disk space left for the sidecar's Raft log in {directory}: {exited.reason}")

    async def start(self, session: Session) -> None:
        """Start Raft in the sidecar, from the state machine's applied position. Raises CallFailed."""
        machine = self._fsm_service.machine
        assert machine is not None
        await self._fsm_service.wait_for_install()
        earlier_refusal = self._reason_not_to_lead
        # The sidecar must get this before it can campaign.
        if earlier_refusal is not None:
            await self._refuse_to_lead(session, earlier_refusal)

        await session.call(session.stub.Start, pb.StartRequest(state=node_state(machine)), None)
        self.serving = session
        # `refuse_to_lead` was called during the start, and had no sidecar to notify.
        if self._reason_not_to_lead is not None and earlier_refusal is None:
            await self._refuse_to_lead(session, self._reason_not_to_lead)
        self._context.spawn(self._watch(session), "watch")

    def refuse_to_lead(self, reason: str) -> None:
        """Prevent the sidecar from being leader, also after it restarts.

        An unreachable sidecar is killed, and its replacement gets the instruction before it starts.
        """
        self._reason_not_to_lead = reason
        session = self.serving
        if session is not None:
            self._context.spawn(self._send_refusal(session, reason), "refuse to lead")

    async def _send_refusal(self, session: Session, reason: str) -> None:
        try:
            await self._refuse_to_lead(session, reason)
        except CallFailed as error:
            if not session.has_exited:
                self._kill_unresponsive(session, error)

    async def _refuse_to_lead(self, session: Session, reason: str) -> None:
        request = pb.RefuseToLeadRequest(reason=reason)
        await session.call(session.stub.RefuseToLead, request, REFUSE_TIMEOUT_S)

    async def _spawn_sidecar(self) -> tuple[Session, pb.HelloResponse]:
        """Close the current sidecar, start another, and wait for its greeting."""
        context = self._context
        machine = self._fsm_service.machine
        if self._sockets is None:
            # Only for the first sidecar: start the node's server, which all later ones use too.
            self._sockets = Sockets(context.directory, self._settings)
            await self._fsm_service.listen(self._sockets.node)
            self._sockets.protect()
            if self._settings.tcp and not self._settings.token_file:
                context.logger.warning(
                    "every program on this machine can write without a token; to require one, set token_file in "
                    "[consensus.sidecar]",
                    addresses=[self._sockets.node, self._sockets.sidecar],
                )

        await self._close()
        self._sockets.clear()

        session_id = context.random.randbytes(16).hex()
        self._spawned_at = context.clock.monotonic()
        line = self._configuration.line(
            session=session_id,
            cluster_id=b"" if machine is None else machine.cluster_id,
            sidecar_address=self._sockets.sidecar,
            node_address=self._sockets.node,
        )
        self._fsm_service.session_id = session_id
        session = self._session = await Session.spawn(
            [str(self._program), "run"],
            line,
            handler=self._fsm_service.handle_frame,
            session_id=session_id,
            address=self._sockets.sidecar,
            logger=context.logger,
        )

        hello = await session.hello()
        context.logger.info(
            "started the sidecar", pid=session.child.pid, version=hello.version, built_with=hello.built_with
        )
        return session, hello

    # ---------------------------------------------------------------- restarts

    async def keep_running(self, has_status: asyncio.Event) -> None:
        """Start the task that restarts the sidecar whenever it exits.

        Returns once `has_status` is set, which signals the sidecar's first status report, or after a fatal failure.
        """
        self._supervising = self._context.spawn(self._supervise(), "sidecar")
        waiting = asyncio.ensure_future(has_status.wait())
        await asyncio.wait((waiting, self._supervising), return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()

    async def _supervise(self) -> None:
        """Replace each sidecar that exits, until the node stops or a replacement would fail too."""
        while True:
            assert self._session is not None
            exited = await asyncio.shield(self._session.child.ended)
            if self.stopping:
                return
            self._on_exit(exited)
            if exited.is_permanent or not await self._restart():
                return
            self.restarts += 1

    def _on_exit(self, exited: ExitStatus) -> None:
        self.serving = None
        self.reason = f"{exited}; restarting it"
        self._on_lost()
        if exited.is_permanent:
            self._fatal(str(exited))
        else:
            self._context.logger.error(
                "the sidecar exited", status=exited.status, reason=exited.reason, check="crashes"
            )

    async def _restart(self) -> bool:
        """Spawn and start a replacement sidecar process, with backoff. Return False if supervision must end.

        True means that a process was spawned. If it has failed already, the caller sees its exit and retries.
        """
        while True:
            await self._back_off()
            if self.stopping:
                return False

            if self._stat_program() != self._program_stat_at_start:
                self._fatal(f"{self._program} was replaced while the node ran, and may be of another release")
                return False

            try:
                session, _hello = await self._spawn_sidecar()
                await self.start(session)
            except NotStarted as error:
                self._context.logger.error("failed to restart the sidecar", reason=str(error), check="crashes")
                continue
            except SidecarExited:
                return True
            except (CallFailed, ConfigError) as error:
                would_fail_again = isinstance(error, ConfigError) or error.refused
                if would_fail_again:
                    self._fatal(str(error))
                    return False
                assert self._session is not None
                self._kill_unresponsive(self._session, error)

            return True

    def _stat_program(self) -> tuple[int, int] | None:
        try:
            found = self._program.stat()
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns

    def _fatal(self, reason: str) -> None:
        assert self._fsm_service.machine is not None
        self._fsm_service.machine.fatal(reason)

    def _kill_unresponsive(self, session: Session, error: RaftkvError) -> None:
        self._context.logger.error("killing the sidecar: it does not respond", reason=str(error))
        session.child.kill()

    async def _back_off(self) -> None:
        """Wait before the next restart. The backoff doubles each time, unless the last sidecar ran for long."""
        clock = self._context.clock
        if clock.monotonic() - self._spawned_at >= HEALTHY_AFTER_S:
            self._backoff_s = BACKOFF_MIN_S
        await clock.sleep(self._backoff_s)
        self._backoff_s = min(BACKOFF_MAX_S, 2 * self._backoff_s)

    # ---------------------------------------------------------------- stopping

    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        """Stop the sidecar within the deadline. It delivers entries until then."""
        self.stopping = True
        self.reason = "the node has stopped"
        if self._supervising is not None:
            # The supervising task could otherwise start another sidecar.
            self._supervising.cancel()
            await asyncio.wait((self._supervising,))

        session = self._session
        if session is not None and not session.has_exited:
            await self._shut_down(session, transfer, deadline_s)

        self.serving = None
        await self._close()
        if self._sockets is not None:
            self._sockets.remove()

    async def _shut_down(self, session: Session, transfer: bool, deadline_s: float) -> None:
        """Ask the sidecar to stop, and kill it if it does not exit in time."""
        clock = self._context.clock
        deadline = clock.monotonic() + EXIT_SHARE * deadline_s
        transfer_s = TRANSFER_SHARE * deadline_s
        try:
            request = pb.StopRequest(transfer=transfer, timeout_ms=timeout_ms(transfer_s))
            await session.call(session.stub.Stop, request, transfer_s)
        except CallFailed:
            session.child.terminate()

        await asyncio.wait((session.child.ended,), timeout=max(0.0, deadline - clock.monotonic()))
        if not session.has_exited:
            self._context.logger.warning("killing the sidecar: it did not exit in time")
            session.child.kill()

        exited = await session.child.ended
        if exited.status > 0:
            self._context.logger.error("sidecar shutdown failed", status=exited.status, reason=exited.reason)

    async def _close(self) -> None:
        """Kill the current sidecar if it still runs, and close its connections.

        Called before each spawn, and at stop.
        """
        session = self._session
        self._session = None
        if session is not None:
            if not session.has_exited:
                session.child.kill()
            await session.child.ended
            await session.close()


def startup_error(error: CallFailed) -> RaftkvError:
    """Convert a sidecar RPC that failed during startup into the error that stops the node."""
    if isinstance(error, SidecarExited):
        return _exit_error(error.exit)
    if error.refused:
        # During startup, the sidecar refuses a call if its identity or log does not match the node's.
        return IdentityMismatch(str(error))
    if error.code is grpc.StatusCode.OUT_OF_RANGE:
        return DataDirectoryError(f"{error}: the store is an older copy than the log; replace this node")
    return Unavailable(f"a request to the sidecar failed: {error}")


def _exit_error(exited: ExitStatus) -> RaftkvError:
    """Return the error that stops the node, with a remedy, for a sidecar process that exited during startup."""
    if exited.status == BAD_CONFIGURATION:
        is_other_release = "unknown field" in exited.reason
        remedy = f"; it is from a different release than this node. {REMEDY}" if is_other_release else ""
        return ConfigError(f"the sidecar refused its configuration: {exited.reason}{remedy}")
    if exited.status == BAD_ADDRESS:
        return ConfigError(
            f"the sidecar cannot listen: {exited.reason}; free the port or choose another: node.raft_bind "
            "for bind, [consensus.sidecar] sidecar_bind for sidecar_address"
        )
    if exited.status == STATE_MISMATCH:
        return IdentityMismatch(exited.reason)
    return Unavailable(f"{exited}; see the log above")

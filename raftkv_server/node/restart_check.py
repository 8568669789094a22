"""Checks that this node could restart: that its current files are valid, and that peers would accept its connections.

A running node reveals neither problem. It read most files at startup, and secrets and certificates are verified only
when a connection opens. The same check tells a new node which members it is waiting for.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from raftkv_core.config import Config
from raftkv_core.errors import ConfigError, RaftkvError
from raftkv_core.interfaces.consensus import Consensus, ConsensusContext
from raftkv_core.registry import Registry
from raftkv_core.registry.single_file_plugins import FILES
from raftkv_core.values import Finding
from raftkv_server.node.status_exchange import member_ids
from raftkv_server.process import preflight
from raftkv_server.process.datadir import Layout, identify
from raftkv_server.process.launch_commands import RESOLVED, without_current_folder
from raftkv_server.process.preflight import Origin, Verdict, fingerprint

__all__ = ["RestartCheck"]

CACHE_S: Final = 10.0
"""How long a result is cached, unless a file changes."""
FAILURE_CACHE_S: Final = 1.0
"""The cache time after a connection failed immediately, as that member may only have been restarting."""
INTERVAL_S: Final = 60.0
"""Interval of the background checks, on which the alert relies. After a failure it is `CACHE_S`."""
WAITING_INTERVAL_S: Final = 2.0
FILES_TRUSTED_S: Final = 3_600.0
"""How long unchanged files that were usable are not checked again. Libraries and programs may change unseen."""
PREFLIGHT_TIMEOUT_S: Final = 120.0


class RestartCheck:
    """Checks periodically and on request whether this node could restart. Use it on the node's event loop."""

    def __init__(
        self,
        config: Config,
        registry: Registry,
        engine: Consensus,
        *,
        context_for: Callable[[Config], ConsensusContext],
        is_new: Callable[[], bool],
        logger: Any,
    ) -> None:
        """Prepare to check whether the node that runs with `config` could restart.

        `context_for` builds the consensus engine's context for a configuration.

        `is_new` returns whether the store is empty.
        """
        self._running_config = self._config = config
        """The configuration in use, and the last one that could be read."""
        self._registry = registry
        self._engine = engine
        self._context_for = context_for
        self._is_new = is_new
        self._logger = logger

        self.origin = Origin.inherited(config)
        self._fingerprint = self.origin.fingerprint
        self._files_refusal = ""
        self._files_valid_until = time.monotonic() + FILES_TRUSTED_S
        self._refusal = ""
        """Why the node would not start."""
        self._connection_errors: Mapping[str, str] = {}
        self._incomplete_check: Finding | None = None
        """A finding about the part of the check that could not run, if any."""
        self._folders_with_files: list[Path] = []
        """The folders of the data directory in which the engines keep files."""
        self._engine_folders: list[Path] = []
        """Subdirectories of the consensus engine's directory. They may become empty, but must not disappear."""
        self._was_waiting_to_bootstrap = False
        self._valid_until = -inf
        self._is_due = asyncio.Event()
        self._is_running = False

    @property
    def state(self) -> Literal["running", "done"]:
        """`running` while a check of whether the node could restart is due or in progress; otherwise `done`."""
        return "running" if self._is_due.is_set() else "done"

    def ask(self) -> None:
        """Schedule a check that this node could restart: that its files are valid, and peers accept its connections.

        Does nothing if the last result is still valid, or if the background task `run` was not started, as in a
        simulation.
        """
        if not self._is_running:
            return
        has_expired = time.monotonic() >= self._valid_until
        if (
            has_expired
            or self._was_waiting_to_bootstrap != self._is_waiting_to_bootstrap()
            or self._have_files_changed()
        ):
            self._is_due.set()

    def record_data_directories(self) -> None:
        """Record which data directories contain files, once the engines have started.

        Engines keep running on open files that were deleted, so a deletion would otherwise go unnoticed.
        """
        layout = Layout(self._running_config.node.data_dir)
        self._folders_with_files = [*filter(_has_files, (layout.log, layout.storage, layout.consensus))]
        self._engine_folders = [*filter(_has_files, layout.consensus.glob("*"))]

    async def run(self, on_waiting: Callable[[], None]) -> None:
        """Check periodically and on request whether this node could restart, until cancelled.

        Calls `on_waiting` whenever a check finds that the node's bootstrap waits for unreachable members.
        """
        self._is_running = True
        while True:
            timer = asyncio.get_running_loop().call_later(self._interval_s(), self._is_due.set)
            await self._is_due.wait()
            timer.cancel()

            await self._check_and_cache()
            self._is_due.clear()
            if self.waiting_for():
                on_waiting()

    def _interval_s(self) -> float:
        """Return the time until the next background check, which is shorter while something is wrong."""
        if self._is_waiting_to_bootstrap():
            return WAITING_INTERVAL_S
        if self._refusal or self._connection_errors:
            return CACHE_S
        return INTERVAL_S

    async def _check_and_cache(self) -> None:
        """Run one check, and decide for how long its result is valid."""
        began = time.monotonic()
        try:
            await self._check()
        except Exception as error:
            # An exception in this background task would stop the node.
            self._logger.exception("could not check whether this node can restart")
            summary = f"could not check whether the node can restart: {error!r}"
            self._incomplete_check = Finding("not_checked", "warning", summary, "See the node's log")

        now = time.monotonic()
        is_quick_failure = self._connection_errors and now - began < FAILURE_CACHE_S
        self._valid_until = now + (FAILURE_CACHE_S if is_quick_failure else CACHE_S)

    def waiting_for(self) -> list[str]:
        """Return the configured members that a node without a cluster cannot reach."""
        return (
            sorted(self._connection_errors)
            if self._was_waiting_to_bootstrap and self._is_waiting_to_bootstrap()
            else []
        )

    def findings(self) -> Iterator[Finding]:
        """Report to `raftkv doctor` what would make a restart fail, and the members that a bootstrap waits for."""
        yield from self.origin.findings(self._running_config)
        if self._incomplete_check is not None:
            yield self._incomplete_check

        if self._refusal:
            remedy = "Correct that on the node's machine before you restart it"
            yield Finding("restart", "warning", f"the node would not start again: {self._refusal}", remedy)

        if self._was_waiting_to_bootstrap:
            yield from self._bootstrap_findings()
        else:
            yield from self._member_findings()

    def _bootstrap_findings(self) -> Iterator[Finding]:
        remedy = (
            "A new cluster starts once all of cluster.members respond. Start them, and make their ports "
            "reachable. If one is gone for good, correct cluster.members in every node's file, and restart the "
            "nodes"
        )
        for member in self.waiting_for():
            summary = f"bootstrap waits for {member} ({self._connection_errors[member]})"
            yield Finding("waiting", "critical", summary, remedy)

    def _member_findings(self) -> Iterator[Finding]:
        """Report the members that new connections do not reach, and a `bootstrap` option that is left over."""
        voters = {member.node_id for member in self._engine.members()}
        would_bootstrap_alone = self._config.node.bootstrap and len(self._config.cluster.members) == 1
        if would_bootstrap_alone and len(voters) > 1:
            summary = "the node would bootstrap a second cluster if it lost its data while the other members are down"
            yield Finding("bootstrap", "note", summary, "Delete `bootstrap` from its file; that needs no restart")

        for member in sorted(self._connection_errors.keys() & member_ids(self._engine)):
            reason = self._connection_errors[member]
            wrong_node = re.search(r"refused: this is node (?P<id>[\w.-]+)", reason)
            if wrong_node:
                yield _wrong_node_finding(member, wrong_node["id"], self._engine)
            # An unreachable observer does not endanger the quorum during a restart.
            if member in voters:
                summary = f"a new connection to {member} fails ({reason})"
                remedy = f"Restart no node until this is fixed. {_connection_remedy(reason)}"
                yield Finding("links", "warning", summary, remedy, member=member)

    def _is_waiting_to_bootstrap(self) -> bool:
        """Return whether this node waits for the other configured members, to bootstrap a cluster with them."""
        has_founders = len(self._running_config.cluster.members) > 1 and not self._running_config.node.auto_join
        return has_founders and self._is_new() and not self._engine.members()

    def _have_files_changed(self) -> bool:
        return fingerprint(self._config, self.origin.file) != self._fingerprint

    async def _check(self) -> None:
        """Check the node's files, its data directory, and new connections to the other members."""
        if self._have_files_changed() or time.monotonic() >= self._files_valid_until:
            await self._check_files()
        is_waiting = self._is_waiting_to_bootstrap()
        self._incomplete_check = None
        refusal = self._files_refusal
        unreached = None
        if not refusal:
            try:
                await asyncio.to_thread(
                    _check_directory,
                    self._config,
                    self._running_config,
                    self._folders_with_files,
                    self._engine_folders,
                )
                unreached = await self._try_connections()
            except RaftkvError as error:
                refusal = str(error)

        self._refusal = refusal
        self._was_waiting_to_bootstrap = is_waiting
        self._connection_errors = {member: "; ".join(why.splitlines()) for member, why in (unreached or {}).items()}

    async def _check_files(self) -> None:
        """Check in a subprocess whether the node could start from its current files, and record the result.

        A file modified during the check is checked again next time.
        """
        file = self.origin.file
        # The first run may discover further files in the configuration, which the fingerprint must then cover.
        for _ in range(2):
            before = fingerprint(self._config, file)
            verdict = await _run_preflight(self.origin, self._running_config)
            # The verdict may have no configuration, or one with the keys of a newer release.
            with suppress(msgspec.ValidationError):
                self._config = msgspec.convert(verdict.config, Config)
            if fingerprint(self._config, file) == before or verdict.refusal:
                break

        self._fingerprint = before
        self._files_refusal = verdict.refusal
        self._files_valid_until = time.monotonic() + (INTERVAL_S if verdict.refusal else FILES_TRUSTED_S)

    async def _try_connections(self) -> Mapping[str, str] | None:
        """Return why each unreachable member cannot be connected to; None if that cannot or need not be tested."""
        if not self._is_waiting_to_bootstrap() and all(
            each == self._running_config.node.id for each in member_ids(self._engine)
        ):
            return None
        chosen = self._config.consensus
        settings = self._registry.settings(self._registry.consensus(chosen.name), chosen.settings)
        # Building the context reads the secret files, which must not block the event loop.
        context = await asyncio.to_thread(self._context_for, self._config)
        unreached = await self._engine.try_connections(context, settings)
        if unreached is None:
            summary = f"consensus {chosen.name!r} cannot test new connections to the other members"
            self._incomplete_check = Finding(
                "links", "note", summary, "After a change of secrets or certificates, restart one node"
            )

        return unreached


def _wrong_node_finding(member: str, other: str, engine: Consensus) -> Finding:
    """Return the finding that the node `other` responds at the address of `member`."""
    summary = f"{other} answers at the address of {member}"
    if other in member_ids(engine):
        remedy = "Unless it is replacing that member, give each node its own volume, or correct cluster.members"
    elif engine.status().leader is None:
        # Without a leader, this node's own member list may be the outdated one.
        remedy = (
            f"Run `raftkv doctor` at {other}. If that node was removed or has yet to join, give it the volume of "
            f"{member}. Otherwise keep all volumes: of the two nodes, the one at the higher revision has the "
            "newer data"
        )
    else:
        summary += ", and was removed or has yet to join"
        remedy = (
            f"Give that node the volume of {member}. If that is lost, move the node's data directory aside, and "
            f"replace {member} (node.auto_join does that itself)"
        )

    return Finding("other_node", "warning", summary, remedy, member=member)


def _connection_remedy(reason: str) -> str:
    """Return the remedy for a connection that failed."""
    if "secret" in reason:
        return (
            "Give both the same cluster.secret_file, or replace the secret in the two rounds of "
            "docs/run/encryption.md. Only for a cluster's first secret, restart all nodes together"
        )
    if "tls" in reason.lower() or "certificate" in reason:
        return "Each node needs the other's CA in its tls_authority_file; run `raftkv config check` on both"
    return "Check that the member runs, its address in cluster.members, and the firewalls between the two"


async def _run_preflight(origin: Origin, config: Config) -> Verdict:
    """Check in a subprocess whether a node could start from its configuration files, and return the result.

    The subprocess gets the supervisor's environment. `Popen` does not copy this process, as the event loop's own
    subprocesses would.
    """
    environ = {name: value for name, value in os.environ.items() if name != RESOLVED}
    if origin.file:
        environ.pop(FILES, None)
        # Restore the value that the supervisor was started with.
        if origin.files_variable is not None:
            environ[FILES] = origin.files_variable

    command = without_current_folder((sys.executable, "-m", preflight.__name__, origin.file))
    pipe = subprocess.PIPE
    process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=environ)  # noqa: S603, ASYNC220
    try:
        output, errors = await asyncio.to_thread(process.communicate, config.to_json(), PREFLIGHT_TIMEOUT_S)
    finally:
        process.kill()

    with suppress(msgspec.DecodeError):
        last_line = output.rpartition(b"\n")[2]
        return msgspec.json.decode(last_line, type=Verdict)

    last_error = errors.decode(errors="replace").strip().rpartition("\n")[2]
    return Verdict(None, f"`raftkv config check` fails with status {process.returncode}: {last_error}")


def _has_files(folder: Path) -> bool:
    return any(Path(parent, name).is_file() for parent, _folders, names in os.walk(folder) for name in names)


def _check_directory(config: Config, running: Config, filled: list[Path], engine_folders: list[Path]) -> None:
    """Raise an error if a restart with `config` could not use the data of the node that runs with `running`.

    The directories in `filled` must still hold files, and those in `engine_folders` must still exist.
    """
    layout = Layout(config.node.data_dir)
    has_option_changed = config.node.data_dir != running.node.data_dir
    if has_option_changed and not layout.holds_data():
        raise ConfigError(
            f"node.data_dir is now {layout.path}, which is empty; its data is in {running.node.data_dir}"
        )

    _check_identity(layout, config)
    _check_data_exists(layout, filled, engine_folders)
    _check_writable_paths(config)


def _check_identity(layout: Layout, config: Config) -> None:
    """Raise an error if the data directory is unreadable, or belongs to another cluster, node or engine."""
    try:
        identify(layout, config)
    except OSError as error:
        raise ConfigError(f"{error}; make it readable for the node's user") from error


def _check_data_exists(layout: Layout, filled: list[Path], engine_folders: list[Path]) -> None:
    """Raise ConfigError if data was deleted under the running node, which keeps working with its open files."""
    if not layout.holds_data():
        raise ConfigError(f"the data directory {layout.path} is gone; make a backup now, and replace the node")
    lost_folders = [folder for folder in filled if not _has_files(folder)]
    lost_folders += [folder for folder in engine_folders if not folder.is_dir()]
    if lost_folders:
        raise ConfigError(f"the data files in {lost_folders[0]} are gone; make a backup now, and replace the node")


def _check_writable_paths(config: Config) -> None:
    """Raise ConfigError unless the node could write to its data directory, and to its audit log if it has one."""
    audit_file = config.security.audit_file
    if audit_file and Path(audit_file).is_dir():
        raise ConfigError(f"security.audit_file {audit_file} is a directory, not a file")
    for option, name in (("node.data_dir", config.node.data_dir), ("security.audit_file", audit_file)):
        if name and not _can_write_or_create(Path(name)):
            raise ConfigError(f"{option} {Path(name)} cannot be written; make it writable for the node's user")


def _can_write_or_create(path: Path) -> bool:
    return os.access(path if path.exists() else path.parent, os.W_OK)

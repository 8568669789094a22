"""`raftkv forget-witness`: unblock a node that refuses to start because it met a clone of another member."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError, DataDirectoryError
from raftkv_core.interfaces.consensus import Refusal
from raftkv_core.registry import Registry
from raftkv_server.cli.offline.stopped_node import OfflineParts
from raftkv_server.cli.terminal import confirm_by_name
from raftkv_server.node.assembly.dependencies import NodeEnvironment
from raftkv_server.node.assembly.store_selection import select_store
from raftkv_server.node.corruption.failure_triage import FailureTriage
from raftkv_server.node.storage.log_consistency import StoreLost
from raftkv_server.process.datadir import DataDirectory
from raftkv_server.process.structured_logging import configure_logging, get_logger

__all__ = ["forget_witness"]


def forget_witness(
    config: Annotated[
        Path, typer.Option("--config", "-c", help="The configuration of the refused node.", show_default=False)
    ],
    *,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Unblock a node that refuses to start because it met a copy of another member.

    A node refuses to start once a peer, the witness, has shown that it `lacks
    committed entry`, or that `logs have diverged`. Use this on the stopped node
    if the witness was a copy, such as one for tests. No data changes. The node
    votes only after it has met the real member, and is refused again if it has
    really lost data.
    """
    registry = Registry.discover()
    resolved = load_config(config, registry=registry).config
    configure_logging(resolved.logging, node=resolved.node.id)
    if not Path(resolved.node.data_dir).is_dir():
        raise DataDirectoryError(f"{resolved.node.data_dir} does not exist; pass the refused node's configuration")

    with DataDirectory.open(resolved) as data:
        env = NodeEnvironment(resolved, registry, data, get_logger("raftkv.forget_witness"))
        refusal = asyncio.run(_forget(env, yes=yes))

    if refusal is None:
        typer.echo(f"no peer's report of data loss blocks {resolved.node.id}; nothing was changed")
    else:
        awaited = refusal.witness or "all other members"
        typer.echo(f"forgotten; start {resolved.node.id}. It votes once it has met {awaited}")


def _open_parts(env: NodeEnvironment) -> OfflineParts:
    """Open the stopped node's components, even if its store is lost: a node that cannot start cannot repair it."""
    triage = FailureTriage(env.config, env.registry, env.data, env.logger)
    if not triage.files.is_set_aside:
        with suppress(StoreLost):
            return OfflineParts(env)
    triage.is_repairing = True
    return OfflineParts(env, triage=triage)


async def _forget(env: NodeEnvironment, *, yes: bool) -> Refusal | None:
    """Have the engine dismiss its stored refusal, after confirmation and an entry in the audit log."""
    await select_store(env)
    opened = _open_parts(env)

    def confirm(refusal: Refusal) -> None:
        typer.echo(
            f"{env.config.node.id} is refused: {refusal.reason}\n"
            "Go on only if the witness was a copy of a member, and stop all copies first. If this node may have "
            "writes that the others lack, copy its data directory first: a leader can overwrite them.",
            err=True,
        )
        confirm_by_name(env.config.cluster.name, yes=yes)
        audit = opened.parts.state.audit
        audit.write({"event": "forget_witness", **refusal._asdict()})
        if audit.lines_lost:
            raise ConfigError("security.audit_file cannot be written; nothing was changed. Free disk space for it")

        env.logger.warning(
            "discarded a peer's report that this node lost data", witness=refusal.witness, address=refusal.address
        )

    try:
        return await opened.parts.engine.forget_witness(confirm)
    finally:
        await opened.close(durable=False)

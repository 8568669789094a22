"""`/v1/revert`: GET shows how the keys of a prefix differ from an older revision, and POST writes that state again.

Both work on one *part*, which is as much as one transaction can take; `next` leads to the following one. A part
depends only on the two revisions `to` and `revision`. So POST applies exactly what GET showed, and a retry builds the
same command. `raftkv_server.frontend.revert` plans the parts.
"""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import quote, urlencode

from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.commands import Status
from raftkv_core.errors import Compacted
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import raise_for_status
from raftkv_server.frontend.requests import above_prefix
from raftkv_server.frontend.revert import RevertPart, find_change, plan_revert, revert_command
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.large_responses import respond_with
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import key_row, respond, row_of, wants_msgpack
from raftkv_transport_http_falcon.api.route_decorators import document, reads, writes
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["RevertResource"]

_PARAMETERS: Final = ("prefix", "to", "revision.shown", "start.part", "timeout_s")
_HISTORY_STEP_BYTES: Final = 4 << 10
"""History sizes are rounded to this step, so that the free capacity does not reveal other users' write sizes."""


class RevertResource(Resource):
    """`/v1/revert`. GET: preview the rollback of a prefix to an older revision. POST: apply it."""

    @reads("[show what a revert would change](#revert)", document(schemas.Difference), *_PARAMETERS)
    async def on_get(self, req: Request, resp: Response) -> None:
        """Respond with the changes that reverting one part would make, and the history capacity that they need."""
        binary = wants_msgpack(req)
        part = await _plan_part(req, self._service.node)

        def describe() -> dict[str, Any]:
            changes = [
                key_row(key, binary=binary)
                | {name: row_of(key, each, binary=binary) for name, each in (("current", now), ("old", old)) if each}
                for key, now, old in part.changes
            ]
            leased = [key_row(key, binary=binary) for key in part.leased]
            needed_bytes = part.count_history_bytes()
            padding_to_full_step = -needed_bytes % _HISTORY_STEP_BYTES
            needed_bytes += padding_to_full_step
            room_revisions, room_bytes = part.room
            return {
                "revision": part.revision,
                "changes": changes,
                "leased": leased,
                "history_needed": {"revisions": min(1, len(changes)), "bytes": needed_bytes},
                "history_room": {"revisions": room_revisions, "bytes": room_bytes - room_bytes % _HISTORY_STEP_BYTES},
                **_next_link(req, part, part.revision),
            }

        await respond_with(req, resp, part.changes, describe)

    on_head = on_get

    @writes(
        "[revert keys to an older state](#revert)",
        document(schemas.Reverted, "Raftkv-Revision"),
        *(*_PARAMETERS, "Idempotency-Key"),
        errors={410, 412},
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        """Roll one transaction-sized part of a key prefix back to an older revision, as previewed by GET.

        Raises Problem 412 if the keys have changed since the preview.
        """
        query = req.query()
        start, end = _prefix_range(req)
        req.store.require_range("write", start, end)
        if "revision" not in query:
            raise Problem(400, "bad_parameter", "missing parameter `revision`: copy it from the preview (GET)")

        timeout_s = query.seconds("timeout_s")
        idempotency_key = req.fields.get(b"idempotency-key")
        try:
            part = await _plan_part(req, self._service.node)
        except Problem as problem:
            # The writes of an earlier attempt may themselves have pushed the older revision out of the history.
            if problem.code == "compacted" and await _was_applied_before(req, idempotency_key, timeout_s):
                raise _outcome_lost_error() from None
            raise

        unchanged_until, changed_key = await find_change(req.store, part, end)
        # A change by this request's own earlier attempt is no conflict: the store will replay that outcome below.
        if changed_key is not None and not await _was_applied_before(req, idempotency_key, timeout_s):
            raise _conflict_error(part, f"the key {changed_key.decode(errors='backslashreplace')!r}")

        command = await revert_command(part, idempotency_key)
        outcome = await req.propose(command, timeout_s=timeout_s)
        if outcome.payload is None:
            raise _outcome_lost_error()
        keys_were_unchanged = outcome.payload[0]
        if not keys_were_unchanged:
            raise _conflict_error(part, "a key with this prefix")

        resp.set_header("raftkv-revision", str(outcome.revision))
        result = {"revision": outcome.revision, "changed": len(part.changes), "leased": len(part.leased)}
        respond(req, resp, {**result, **_next_link(req, part, unchanged_until)})


def _prefix_range(req: Request) -> tuple[bytes, bytes | None]:
    prefix = req.query().get("prefix")
    if prefix is None:
        raise Problem(400, "bad_parameter", "missing parameter `prefix`: the keys to revert; empty means all")
    commands.check_range(prefix, b"")
    return prefix, above_prefix(prefix)


async def _plan_part(req: Request, unmetered_store: Store) -> RevertPart:
    """Plan one transaction's worth of a rollback, beginning at the key `start`. Raises Problem, RequestError.

    The keys go back from their state at the parameter `revision` (by default the newest) to their state at `to`.
    """
    query = req.query()
    prefix, end = _prefix_range(req)
    req.store.require_range("read", prefix, end)
    to = query.number("to")
    revision = query.number("revision")
    start = query.get("start") or prefix
    if to is None:
        raise Problem(
            400, "bad_parameter", "missing parameter `to`, the target revision; /v1/revision maps a time to one"
        )
    if not start.startswith(prefix):
        raise Problem(400, "bad_parameter", "`start` must begin with `prefix`; follow the link in `next`")

    timeout_s = query.seconds("timeout_s")
    empty_page = await req.store.range(start, end, limit=0, timeout_s=timeout_s)
    newest = empty_page.info.revision
    if revision is None:
        revision = newest
    if not to <= revision <= newest:
        detail = f"revision {max(to, revision)} is in the future; the newest is {min(newest, revision)}"
        raise Problem(400, "future_revision", detail)

    try:
        return await plan_revert(
            req.store, start, end, to=to, revision=revision, timeout_s=timeout_s, unmetered_store=unmetered_store
        )
    except Compacted as error:
        raise Problem(410, "compacted", f"{error}. Older data is only in backups") from None


def _next_link(req: Request, part: RevertPart, revision: int) -> dict[str, str]:
    """Return the response field `next` with the URL of the next batch; {} after the last batch."""
    query = {"prefix": req.query().get("prefix"), "to": part.to, "revision": revision, "start": part.end}
    return {"next": "/v1/revert?" + urlencode(query, quote_via=quote)} if part.more else {}


async def _was_applied_before(req: Request, idempotency_key: bytes | None, timeout_s: float | None) -> bool:
    """Return whether an earlier attempt with this idempotency key was applied, which would explain a conflict.

    If not, this call consumes the key, so that no delayed attempt can be applied later.
    """
    if idempotency_key is None:
        return False
    outcome = await req.store.propose(commands.txn([], [], idempotency_key=idempotency_key), timeout_s=timeout_s)
    if outcome.status == Status.IDEMPOTENCY_MISMATCH:
        return True
    raise_for_status(outcome)
    return False


def _outcome_lost_error() -> Problem:
    detail = "an earlier attempt was applied, but its result is lost; read the keys"
    return Problem(504, "outcome_forgotten", detail, outcome="unknown")


def _conflict_error(part: RevertPart, what: str) -> Problem:
    detail = f"{what} was changed after revision {part.revision}; preview the revert again"
    return Problem(412, "precondition_failed", detail)

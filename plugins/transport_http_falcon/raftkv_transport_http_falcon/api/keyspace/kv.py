"""`/v1/kv/{key}`: one key, with its value as the body."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

from raftkv_core import commands
from raftkv_core.commands import Compare, Operation, Operator, Outcome, Target
from raftkv_core.errors import OutcomeUnknown, RequestError, Unavailable
from raftkv_core.interfaces.transport import ReadInfo, Record
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.keyspace.leases import lease_id, read_lease, read_ttl_ms
from raftkv_transport_http_falcon.api.messages.parameters import READ, limits_of
from raftkv_transport_http_falcon.api.messages.requests import Query, Request, read_options
from raftkv_transport_http_falcon.api.messages.responses import (
    CONTENT_TYPE,
    CONTENT_TYPE_BYTES_MAX,
    OCTETS,
    Response,
    content_type_of,
    is_header_text,
)
from raftkv_transport_http_falcon.api.route_decorators import CONDITIONS, READ_HEADERS, Answer, reads, writes
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["KeyResource"]


_DEFAULT_TYPES: Final = frozenset({OCTETS, "application/x-www-form-urlencoded"})
"""Default content types of curl and urllib, which say nothing about the value and are not stored."""

_ETAG: Final = re.compile(r'"([1-9][0-9]{0,18})"')

_READ_TIMEOUT_S: Final = 1.0
"""Timeout for looking up the key's current revision, for the error message of a failed precondition."""

_TTL_READ_ATTEMPTS: Final = 10
_NO_OPTIONS: Final[dict[str, Any]] = {}


class KeyResource(Resource):
    """GET, HEAD, PUT and DELETE a key."""

    @reads(
        "[read a key](#one-key)",
        [
            Answer(
                200,
                {OCTETS: None, "*/*": None},
                (
                    "ETag",
                    *READ_HEADERS,
                    "Raftkv-Created",
                    "Raftkv-Version",
                    "Raftkv-Writer",
                    "Raftkv-Lease",
                    "Raftkv-Left",
                ),
            ),
            Answer(304, {}, ("ETag", *READ_HEADERS)),
        ],
        *READ,
        "left",
        *CONDITIONS,
        errors={404, 412},
    )
    async def on_get(self, req: Request, resp: Response, key: bytes) -> None:
        """Respond with a key's value as the body and its metadata as headers; `?left` adds its remaining TTL.

        The ETag is the key's modification revision: a failed If-Match gives 412, and a matching If-None-Match 304.
        """
        query = req.scope["query_string"]
        options, wants_ttl = _parse_get_query(query) if query else (_NO_OPTIONS, False)
        ttl_left_ms = None
        if wants_ttl:
            record, info, ttl_left_ms = await self._get_with_ttl(req, key, options)
        else:
            record, info = await req.store.get(key, **options)

        revision = str(info.revision)
        if record is None:
            headers = {"raftkv-revision": revision, "raftkv-level": info.level}
            raise Problem(404, "key_not_found", "the key does not exist", headers=headers)

        etag = f'"{record.mod_revision}"'
        resp.fields.update({"etag": etag, "raftkv-revision": revision, "raftkv-level": info.level})
        fields = req.fields
        if b"if-match" in fields and not {etag, "*"}.intersection(_etags(req.text_field(b"if-match"))):
            raise _precondition_failed(req, record)

        if b"if-none-match" in fields and _etag_matches_weakly(etag, req.text_field(b"if-none-match")):
            resp.status = 304
            return

        resp.status = 200
        resp.fields["content-type"] = content_type_of(record.attributes) if record.attributes else OCTETS
        resp.fields["raftkv-created"] = f"{record.create_revision}"
        resp.fields["raftkv-version"] = f"{record.version}"
        # The name of the user who wrote the key is left out if it would not be a valid header.
        if record.attributes and is_header_text(record.writer):
            resp.fields["raftkv-writer"] = record.writer
        if record.lease:
            resp.fields["raftkv-lease"] = lease_id(record.lease)
        if ttl_left_ms is not None:
            resp.fields["raftkv-left"] = str(ttl_left_ms / 1_000)
        resp.data = record.value

    on_head = on_get

    async def _get_with_ttl(
        self, req: Request, key: bytes, options: Mapping[str, Any]
    ) -> tuple[Record | None, ReadInfo, int | None]:
        """Read a key and its lease's remaining TTL in milliseconds, which is None if it has no lease.

        The key and the lease are two reads, so they are repeated if the lease disappears in between.
        """
        vanished_lease = None
        for _ in range(_TTL_READ_ATTEMPTS):
            record, info = await req.store.get(key, **options)
            if record is None or not record.lease:
                return record, info, None
            if record.lease == vanished_lease:
                # No put has given the key a new lease, so the key is expiring with the old one.
                return record, info, 0

            # This lists leases from the given id on. It uses the node's store, as the reader need not own the lease.
            leases, _info = await self._service.node.leases(
                record.lease, limit=1, level=options.get("level", "linearizable"), timeout_s=options.get("timeout_s")
            )
            if leases and leases[0].lease == record.lease:
                return record, info, leases[0].left_ms
            vanished_lease = record.lease

        raise Unavailable("the key's lease kept changing while its TTL was read; try again")

    @writes(
        "set a key",
        Answer(204, {}, ("ETag", "Raftkv-Revision", "Raftkv-Lease", "Raftkv-Replayed")),
        *("ttl_s", "lease", "timeout_s", *CONDITIONS, "Idempotency-Key"),
        body={OCTETS: None},
        errors={412},
    )
    async def on_put(self, req: Request, resp: Response, key: bytes) -> None:
        """Set a key to the request's body, with any lease or TTL, and only if any ETag conditions hold.

        A retry with the same Idempotency-Key is not applied again: it gets the first outcome, marked as replayed.
        """
        fields = req.fields
        timeout_s, lease_options = _parse_put_query(req) if req.scope["query_string"] else (None, _NO_OPTIONS)
        value = req.body()
        attributes = _content_type_attributes(fields[b"content-type"]) if b"content-type" in fields else None
        idempotency_key = fields.get(b"idempotency-key")
        if b"if-match" in fields or b"if-none-match" in fields:
            operation = commands.op_put(key, value, attributes=attributes, **lease_options)
            outcome, _ = await self._propose_conditionally(req, key, operation, timeout_s)
        else:
            command = commands.put(
                key, value, attributes=attributes, idempotency_key=idempotency_key, **lease_options
            )
            outcome = await req.propose(command, timeout_s=timeout_s)

        revision = str(outcome.revision)
        resp.status = 204
        resp.fields.update({"etag": f'"{revision}"', "raftkv-revision": revision})
        if lease_options:
            resp.set_header("raftkv-lease", lease_id(lease_options["lease"]))
        if outcome.replayed:
            resp.set_header("raftkv-replayed", "true")

    @writes(
        "remove a key",
        Answer(204, {}, ("Raftkv-Revision", "Raftkv-Deleted", "Raftkv-Replayed")),
        *("timeout_s", *CONDITIONS, "Idempotency-Key"),
        errors={412},
    )
    async def on_delete(self, req: Request, resp: Response, key: bytes) -> None:
        """Delete a key, only if any ETag conditions hold.

        A retry with the same Idempotency-Key is not applied again: it gets the first outcome, marked as replayed.
        """
        timeout_s = req.timeout_s
        is_conditional = b"if-match" in req.fields or b"if-none-match" in req.fields
        if is_conditional:
            outcome, results = await self._propose_conditionally(req, key, commands.op_delete(key), timeout_s)
            delete_result = results[0] if results else None
        else:
            command = commands.delete(key, idempotency_key=req.fields.get(b"idempotency-key"))
            outcome = await req.propose(command, timeout_s=timeout_s)
            delete_result = outcome.payload

        resp.status = 204
        resp.set_header("raftkv-revision", str(outcome.revision))
        # The store may not have kept the result for a replay.
        if delete_result is not None:
            deleted_count = delete_result[0]
            resp.set_header("raftkv-deleted", str(deleted_count))
        if outcome.replayed:
            resp.set_header("raftkv-replayed", "true")

    async def _propose_conditionally(
        self, req: Request, key: bytes, operation: Operation, timeout_s: float | None
    ) -> tuple[Outcome, Sequence[Any]]:
        """Apply `operation` in a transaction that checks If-Match and If-None-Match; return its outcome and results.

        Raises Problem 412, which describes the key's current state, if a condition fails.
        """
        compares = _conditions(req, key)
        if compares is None:
            # The condition can never hold. Nothing is proposed, so the store would not check the permission.
            req.store.require("write", key)
            raise _precondition_failed(req, await _read_current(req, key))

        command = commands.txn(compares, [operation], idempotency_key=req.fields.get(b"idempotency-key"))
        outcome = await req.propose(command, timeout_s=timeout_s)
        if outcome.payload is None:
            raise OutcomeUnknown(
                "this request was already applied, but whether its condition held is no longer known; read the key",
                code="outcome_forgotten",
                retryable=False,
            )

        succeeded, results = outcome.payload
        if succeeded:
            return outcome, results

        if outcome.replayed:
            # A retry gets the revision of its first attempt, which is too old to make a stale read current.
            current = await _read_current(req, key)
        else:
            current = await _read_current(req, key, level="stale", min_revision=outcome.revision)
        raise _precondition_failed(req, current)


async def _read_current(req: Request, key: bytes, **options: Any) -> Record | RequestError | None:
    """Read the key after its condition failed, for the error message. Returns the error if that is not
    possible."""
    try:
        record, _info = await req.store.get(key, timeout_s=_READ_TIMEOUT_S, **options)
    except RequestError as error:
        return error
    return record


@lru_cache(maxsize=256)
def _parse_get_query(text: bytes) -> tuple[Mapping[str, Any], bool]:
    """Parse a GET's query into the arguments of `Store.get`, and whether `?left` requests the key's remaining TTL.

    Cached, because clients repeat the same few queries.
    """
    query = Query(text, limits_of((*READ, "left")))
    if query.flag("left") and "revision" in query:
        raise Problem(400, "bad_parameter", "`left` (remaining TTL) cannot be combined with `revision`")
    return read_options(query), query.flag("left")


def _parse_put_query(req: Request) -> tuple[float | None, dict[str, Any]]:
    """Parse a PUT's timeout and lease arguments: an existing `lease`, or a new one for `ttl_s`."""
    query = req.query()
    timeout_s = query.seconds("timeout_s")
    ttl_ms = read_ttl_ms(query)
    if ttl_ms and "lease" in query:
        raise Problem(400, "bad_parameter", "give either lease or ttl_s, not both")
    if ttl_ms:
        return timeout_s, {"lease": req.lease_ids()(), "ttl_ms": ttl_ms}
    return timeout_s, ({"lease": read_lease(query.text("lease"))} if "lease" in query else {})


def _content_type_attributes(content_type: bytes) -> dict[str, str] | None:
    text = content_type.decode("latin-1").strip(" \t")
    if text in _DEFAULT_TYPES:
        return None
    if not is_header_text(text):
        raise Problem(
            400, "bad_content_type", f"Content-Type must be printable ASCII, at most {CONTENT_TYPE_BYTES_MAX} bytes"
        )
    return {CONTENT_TYPE: text}


def _etags(header: str) -> list[str]:
    return [tag.strip() for tag in header.split(",")]


def _etag_matches_weakly(etag: str, header: str) -> bool:
    """Whether an If-None-Match header contains `etag`. The comparison is weak: `W/"7"` equals `"7"`."""
    return any(tag.removeprefix("W/") in (etag, "*") for tag in _etags(header))


def _conditions(req: Request, key: bytes) -> Sequence[Compare] | None:
    """Convert If-Match and If-None-Match to a transaction's comparisons; None if they can never hold.

    A key's ETag is its modification revision, which compares as 0 if the key does not exist.
    """
    compares = []
    if b"if-match" in req.fields:
        etag = _single_etag(req.text_field(b"if-match"))
        if etag == "*":
            compares.append(commands.compare(key, Target.MOD, Operator.GREATER, 0))
        else:
            revision = _revision_in_etag(etag)
            if not revision:
                # No key can have this ETag.
                return None
            compares.append(commands.compare(key, Target.MOD, Operator.EQUAL, revision))

    if b"if-none-match" in req.fields:
        etag = _single_etag(req.text_field(b"if-none-match"))
        if etag == "*":
            compares.append(commands.compare(key, Target.MOD, Operator.EQUAL, 0))
        else:
            revision = _revision_in_etag(etag.removeprefix("W/"))
            # An ETag that no key can have never matches, so it needs no comparison.
            if revision:
                compares.append(commands.compare(key, Target.MOD, Operator.NOT_EQUAL, revision))

    return compares


def _single_etag(header: str) -> str:
    tags = _etags(header)
    if len(tags) > 1 or not tags[0]:
        raise Problem(400, "bad_precondition", 'a conditional write takes one ETag ("7") or *, not a list')
    return tags[0]


def _revision_in_etag(tag: str) -> int:
    """Return the revision in an ETag, or 0 if RaftKV cannot have issued the ETag."""
    matched = _ETAG.fullmatch(tag)
    revision = int(matched[1]) if matched else 0
    return revision if revision < 1 << 63 else 0


def _precondition_failed(req: Request, current: Record | RequestError | None) -> Problem:
    """Build the 412 error that explains why If-Match or If-None-Match failed.

    `current` is the key's current record, None if the key does not exist, or the error if it could not be read.
    """
    if req.text_field(b"if-none-match") == "*":
        detail = "the key exists"
    elif isinstance(current, RequestError):
        detail = "the key is not at the requested revision; read it again"
    elif current is None:
        detail = "the key does not exist"
    elif req.text_field(b"if-match").startswith("W/"):
        detail = "If-Match never matches a weak ETag; a proxy that compresses responses adds the W/, so remove it"
    elif b"if-match" in req.fields:
        detail = f"the key is at revision {current.mod_revision}, not at the requested one"
    else:
        # If-None-Match named the key's current ETag.
        detail = f"the key is still at revision {current.mod_revision}"

    headers = {"etag": f'"{current.mod_revision}"'} if isinstance(current, Record) else None
    return Problem(412, "precondition_failed", detail, headers=headers)

"""An executable specification of the HTTP API's data routes (docs/reference/http-api.md), as plain as possible.

    api = Api(revision=7)                               # an empty store
    api.answer(Request("put", b"a", body=b"1"), said)   # Answer(204, {"etag": '"8"', "raftkv-revision": "8"}, None)

Data is kept in the form in which documents show it, but keys and values are bytes. Each route is a method of its
name; it returns an answer or raises Refusal, which undoes everything. Time stands still. `said` is the real answer,
which supplies the values that only the store can choose: new lease ids and the time of day.
"""

from __future__ import annotations

import json
import operator
import re
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

__all__ = ["ROUTES", "Answer", "Api", "Request"]

ROUTES = {
    "get": ("GET", "/v1/kv/"),
    "put": ("PUT", "/v1/kv/"),
    "delete": ("DELETE", "/v1/kv/"),
    "add": ("POST", "/v1/counters/"),
    "list": ("GET", "/v1/kv"),
    "remove": ("DELETE", "/v1/kv"),
    "export": ("GET", "/v1/export"),
    "load": ("POST", "/v1/import"),
    "changes": ("GET", "/v1/changes"),
    "transact": ("POST", "/v1/txn"),
    "grant": ("POST", "/v1/leases"),
    "leases": ("GET", "/v1/leases"),
    "lease": ("GET", "/v1/leases/"),
    "keep": ("POST", "/v1/leases/"),
    "keep_all": ("POST", "/v1/leases/keepalive"),
    "revoke": ("DELETE", "/v1/leases/"),
    "claim": ("POST", "/v1/"),
    "claims": ("GET", "/v1/"),
    "release": ("DELETE", "/v1/"),
}
"""Methods and paths. A final slash is followed by a name; a claim's name includes its kind, as in `locks/a`."""

OPERATORS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}


NONE: dict[str, Any] = {}


class Request(NamedTuple):
    route: str
    name: bytes = b""
    query: dict[str, Any] = NONE
    headers: dict[str, str] = NONE
    body: Any = None


class Answer(NamedTuple):
    """An answer. `document` is the code of a refusal, the type and bytes of a single value, or None
    without a body."""

    status: int
    headers: dict[str, str]
    document: Any = None


class Refusal(Exception):
    def __init__(self, status: int, code: str, headers: dict[str, str] | None = None) -> None:
        super().__init__(code)
        self.answer = Answer(status, headers or {}, code)


class Api:
    def __init__(self, revision: int) -> None:
        self.began = self.revision = revision
        self.keys: dict[bytes, dict[str, Any]] = {}
        """Each key's fields, as documents show them."""
        self.past = {revision: self.keys}
        """`keys` as of each revision."""
        self.history: list[dict[str, Any]] = []
        """All changes, each with what it replaced."""
        self.times: dict[str, int] = {}
        """`ttl_s` of each lease, the oldest first."""
        self.owners: dict[str, bytes] = {}
        """The key of each lease that was made for a single key."""
        self.remembered: dict[str, tuple[Request, Answer]] = {}
        """Requests and their answers, by idempotency key."""

    def answer(self, request: Request, said: Answer) -> Answer:
        idempotency_key = None if is_reading_transaction(request) else request.headers.get("Idempotency-Key")
        if idempotency_key in self.remembered:
            first, answer = self.remembered[idempotency_key]
            if request != first:
                return Answer(422, {}, "idempotency_mismatch")
            return self.not_met(request.name) if answer.status == 412 else replayed(request, answer)
        before = self.keys, self.history, self.times, self.owners
        self.keys, self.history, self.times, self.owners = (each.copy() for each in before)  # type: ignore[attr-defined]
        route, *rest = request
        try:
            answer = getattr(self, route)(*rest, said)
        except Refusal as refusal:
            self.keys, self.history, self.times, self.owners = before
            return refusal.answer
        if idempotency_key is not None:
            self.remembered[idempotency_key] = request, answer
        return answer

    # ---------------------------------------------------------------- one key

    def get(self, key, query, headers, _body, _said):
        record, seen = self.at(query).get(key), self.seen(query)
        if record is None:
            raise Refusal(404, "key_not_found", seen)
        seen["etag"] = etag = tag_of(record)
        if headers.get("If-Match", "*") not in ("*", etag):
            raise Refusal(412, "precondition_failed", seen)
        if headers.get("If-None-Match") in ("*", etag):
            return Answer(304, seen)
        if "lease" in record:
            seen["raftkv-lease"] = record["lease"]
        seen |= {"raftkv-created": str(record["create_revision"]), "raftkv-version": str(record["version"])}
        return Answer(200, seen, (record.get("content_type", "application/octet-stream"), record["value"]))

    def put(self, key, query, headers, value, said):
        if not self.is_met(key, headers):
            return self.not_met(key)
        drawn = said.headers.get("raftkv-lease")
        lease = self.write(key, value, headers.get("Content-Type"), **query, drawn=drawn)
        made = self.made()
        return Answer(204, {**made, "etag": tag_of(self.keys[key]), **({"raftkv-lease": lease} if lease else {})})

    def delete(self, key, _query, headers, _body, _said):
        if not self.is_met(key, headers):
            return self.not_met(key)
        deleted = self.drop([key])
        return Answer(204, {**self.made(), "raftkv-deleted": str(deleted)})

    def add(self, key, query, _headers, _body, _said):
        total = self.count(key, **query)
        return Answer(200, {**self.made(), "etag": tag_of(self.keys[key])}, b"%d\n" % total)

    def is_met(self, key: bytes, headers: dict[str, str]) -> bool:
        present = ("*", tag_of(self.keys[key])) if key in self.keys else ()
        return headers.get("If-None-Match") not in present and (
            "If-Match" not in headers or headers["If-Match"] in present
        )

    def not_met(self, key: bytes) -> Answer:
        """Return the answer for a failed condition, which is remembered like any other."""
        return Answer(412, {"etag": tag_of(self.keys[key])} if key in self.keys else {}, "precondition_failed")

    # ---------------------------------------------------------------- many keys

    def list(self, _name, query, _headers, _body, _said):
        found = self.at(query)
        prefix, delimiter, is_reverse = query.get("prefix", b""), query.get("delimiter"), "reverse" in query

        def entry(key: bytes) -> tuple[bytes, bool]:
            """Return the key, or the folder that contains it."""
            at = key.find(delimiter, len(prefix)) if delimiter and key.startswith(prefix) else -1
            return (key, False) if at < 0 else (key[: at + len(delimiter)], True)

        entries = sorted(set(map(entry, found)), reverse=is_reverse)
        if "after" in query:
            after, _ = entry(query["after"])
            entries = [each for each in entries if (each[0] < after if is_reverse else each[0] > after)]
        limit, revision = query.get("limit", 100), query.get("revision", self.revision)
        page, more = entries[:limit], len(entries) > limit
        rows = [{"key": key, **found[key]} for key, is_folder in page if not is_folder]
        if "keys_only" in query:
            rows = [without(row, "value") for row in rows]
        document = {"revision": revision, "rows": rows, "more": more}
        if delimiter:
            document["folders"] = [{"key": folder} for folder, is_folder in page if is_folder]
        if "count" in query:
            document["count"] = len(entries)
        if more and page:
            document["after"] = page[-1][0]
            following = {**without(query, "after", "revision", "count"), "after": page[-1][0], "revision": revision}
            if "min_revision" in query:
                following["min_revision"] = revision
            document["next"] = "/v1/kv?" + urlencode(following, quote_via=quote)
        return Answer(200, self.seen(query), document)

    def remove(self, _name, query, _headers, _body, _said):
        found = sorted(self.at(query))
        deleted = self.drop(found[: query.get("limit")])
        made = self.made()
        document = {"revision": self.revision, "deleted": deleted}
        return Answer(200, made, {**document, "more": deleted < len(found)} if "limit" in query else document)

    def export(self, _name, query, _headers, _body, _said):
        rows = [{"key": key, **record} for key, record in sorted(self.at(query).items())]
        rows = [row for row in rows if row["key"] > query.get("after", b"")]
        last = {"end": True, "revision": query.get("revision", self.revision), "rows": len(rows)}
        return Answer(200, self.seen(query), [*rows, last])

    def load(self, _name, _query, _headers, lines, _said):
        """Import the lines, except those with a lease."""
        leased = sum("lease" in line for line in lines)
        lines = [line for line in lines if "end" not in line and "lease" not in line]
        for line in lines:
            self.write(line["key"], line["value"], line.get("content_type"))
        skipped = {"skipped": leased} if leased else {}
        return Answer(200, self.made(), {"revision": self.revision, "written": len(lines), **skipped})

    def changes(self, _name, query, _headers, _body, _said):
        """No page ends in the middle of a revision."""
        if query["after"] > self.revision:
            raise Refusal(400, "future_revision")
        found: list[dict[str, Any]] = []
        covered = self.revision
        for change in self.history:
            if len(found) >= query.get("limit", 100) and change["revision"] > found[-1]["revision"]:
                covered = change["revision"] - 1
                break
            if change["revision"] > query["after"] and is_in(change["key"], query):
                found.append(change if "previous" in query else without(change, "previous"))
        return Answer(200, {"raftkv-revision": str(covered)}, {"revision": covered, "changes": found})

    # ---------------------------------------------------------------- transactions

    def transact(self, _name, _query, _headers, body, said):
        succeeded = all(self.holds(**compare) for compare in body["compare"])
        named = said.document["results"] if said.status == 200 else []
        results = []
        for place, operation in enumerate(body["then" if succeeded else "else"]):
            op, key = operation["op"], operation["key"]
            rest = without(operation, "op", "key")
            if op == "put":
                drawn = named[place].get("lease") if place < len(named) else None
                lease = self.write(key, **rest, drawn=drawn)
                results.append({"op": op, "lease": lease} if lease else {"op": op})
            elif op == "add":
                results.append({"op": op, "value": self.count(key, **rest)})
            elif op == "delete":
                results.append({"op": op, "deleted": self.drop(self.among(key, **rest))})
            else:
                found = self.among(key, rest.get("end"))[: rest.get("limit")]
                results.append({"op": op, "rows": [{"key": each, **self.keys[each]} for each in found]})
        made = self.made()
        return Answer(200, made, {"revision": self.revision, "succeeded": succeeded, "results": results})

    def holds(self, key: bytes, target: str, operator: str, value: Any) -> bool:
        """A missing key has revision, version and lease 0, and no value: it is only unequal to any."""
        if target == "value" and key not in self.keys:
            return operator == "!="
        return bool(OPERATORS[operator](self.keys.get(key, {}).get(target, 0), value))

    def among(self, key: bytes, end: bytes | None = None) -> list[bytes]:
        return sorted(
            each for each in self.keys if each == key or (end is not None and is_in(each, {"start": key, "end": end}))
        )

    # ---------------------------------------------------------------- leases

    def grant(self, _name, query, _headers, _body, said):
        lease = said.document["lease"] if said.status == 200 else ""
        self.times[lease] = query["ttl_s"]
        return Answer(200, {}, self.time_of(lease))

    def leases(self, _name, query, _headers, _body, _said):
        found = sorted((lease for lease in self.times if number(lease) > number(query.get("after", "0"))), key=number)
        limit = query.get("limit", 100)
        document = {"leases": [self.time_of(lease) for lease in found[:limit]]}
        if len(found) > limit:
            document["next"] = f"/v1/leases?limit={limit}&after={found[limit - 1]}"
        return Answer(200, self.seen({}), document)

    def lease(self, name, _query, _headers, _body, _said):
        lease = self.living(name)
        return Answer(
            200, self.seen({}), {**self.time_of(lease), "keys": [{"key": key} for key in self.keys_of(lease)]}
        )

    def keep(self, name, _query, _headers, _body, _said):
        return Answer(200, {}, self.time_of(self.living(name)))

    def keep_all(self, _name, _query, _headers, body, _said):
        return Answer(200, {}, {"leases": [self.time_of(lease) for lease in body["leases"]]})

    def revoke(self, name, _query, _headers, _body, _said):
        lease = self.living(name)
        self.drop(self.keys_of(lease))
        self.times.pop(lease, None)
        return Answer(204, self.made())

    def living(self, name: bytes) -> str:
        if name.decode() not in self.times:
            raise Refusal(404, "lease_not_found")
        return name.decode()

    def time_of(self, lease: str) -> dict[str, Any]:
        return {"lease": lease, "ttl_s": self.times.get(lease, 0)}

    def keys_of(self, lease: str) -> list[bytes]:
        return sorted(key for key, record in self.keys.items() if record.get("lease") == lease)

    # ---------------------------------------------------------------- locks, elections, semaphores

    def claim(self, name, query, _headers, _body, said):
        """Add a key below the name, with its own lease. The oldest claims hold the name."""
        query = {"ttl_s": 10, "holders": 1, "holder": "", **query}
        standing = self.standing(name)
        if len(standing) >= query["holders"] or any(who["holders"] != query["holders"] for who in standing):
            raise Refusal(409, "held")
        lease, since = (said.document["lease"], said.document["since"]) if said.status == 200 else ("", 1.0)
        who = {"holder": query["holder"], "address": "127.0.0.1", "since": since, "holders": query["holders"]}
        who = {fact: each for fact, each in who.items() if each not in ("", 1)}
        value = json.dumps(who, separators=(",", ":"), ensure_ascii=False)
        self.write(beneath(name) + lease.encode(), value.encode(), ttl_s=query["ttl_s"], drawn=lease)
        self.made()
        return Answer(
            200, {}, {"name": called(name), **shown(name, self.standing(name)[-1]), "ttl_s": query["ttl_s"]}
        )

    def claims(self, name, _query, _headers, _body, _said):
        holders = [shown(name, who) for who in self.standing(name)]
        return Answer(200, {}, {"name": called(name), "holders": holders, "waiting": []})

    def release(self, name, query, _headers, _body, _said):
        if not self.drop([beneath(name) + query["lease"].encode()]):
            raise Refusal(404, "claim_not_found")
        self.made()
        return Answer(204, {})

    def standing(self, name: bytes) -> list[dict[str, Any]]:
        found = [record for key, record in self.keys.items() if key.startswith(beneath(name))]
        return [
            {"lease": record["lease"], "token": record["create_revision"], "holder": "", "holders": 1}
            | json.loads(record["value"])
            for record in sorted(found, key=lambda record: record["create_revision"])
        ]

    # ---------------------------------------------------------------- shared by all routes

    def at(self, query: dict[str, Any]) -> dict[bytes, dict[str, Any]]:
        """Return the keys of a range at the requested revision."""
        revision = query.get("revision", self.revision)
        if revision > self.revision:
            raise Refusal(400, "future_revision")
        return {key: record for key, record in self.past[revision].items() if is_in(key, query)}

    def seen(self, query: dict[str, Any]) -> dict[str, str]:
        return {"raftkv-revision": str(self.revision), "raftkv-level": query.get("level", "linearizable")}

    def write(self, key, value, content_type=None, lease=None, ttl_s=0, drawn=None) -> str | None:
        """Set a key, and return its lease."""
        if ttl_s:
            lease = drawn
            self.times[lease], self.owners[lease] = ttl_s, key
        elif lease and (lease not in self.times or self.owners.get(lease, key) != key):
            raise Refusal(404, "lease_not_found")
        old = self.keys.get(key, {"create_revision": self.revision + 1, "version": 0})
        record = {"value": value, "create_revision": old["create_revision"], "mod_revision": self.revision + 1}
        record["version"] = old["version"] + 1
        record |= {"lease": lease} if lease else {}
        record |= {"content_type": content_type} if content_type else {}
        self.change(key, record)
        return lease

    def count(self, key: bytes, delta: int = 1, add: int = 1) -> int:
        """The key keeps its lease and its type."""
        old = self.keys.get(key, {"value": b"0"})
        total = int(old["value"]) + delta * add if re.fullmatch(rb"-?[0-9]{1,19}", old["value"]) else 1 << 63
        if not -(1 << 63) <= total < 1 << 63:
            raise Refusal(409, "not_a_number")
        self.write(key, b"%d" % total, old.get("content_type"), old.get("lease"))
        return total

    def drop(self, keys: list[bytes]) -> int:
        """Remove the keys, and return their number."""
        found = [key for key in keys if key in self.keys]
        for key in found:
            self.change(key, None)
        return len(found)

    def change(self, key: bytes, record: dict[str, Any] | None) -> None:
        change = {"type": "put" if record else "delete", "key": key, **(record or {}), "revision": self.revision + 1}
        old = self.keys.pop(key, None)
        if old:
            change["previous"] = {"key": key, **old}
        if record:
            self.keys[key] = record
        self.history.append(change)
        lease = old and old.get("lease")
        if lease in self.owners and lease != (record or {}).get("lease"):  # a lease of its own ends with its use
            del self.owners[lease], self.times[lease]

    def made(self) -> dict[str, str]:
        """Turn the pending changes, if any, into a revision."""
        if self.history and self.history[-1]["revision"] > self.revision:
            self.revision += 1
            self.past[self.revision] = self.keys
        return {"raftkv-revision": str(self.revision)}


def is_reading_transaction(request: Request) -> bool:
    """Such a transaction ignores its idempotency key. An empty one counts as a write."""
    if request.route != "transact":
        return False
    operations = [*request.body["then"], *request.body["else"]]
    return bool(request.body["compare"] or operations) and all(each["op"] == "get" for each in operations)


def replayed(request: Request, answer: Answer) -> Answer:
    """Return the same answer, marked as replayed."""
    if request.route == "grant":
        return answer
    if request.route in ("transact", "remove"):
        return answer._replace(document={**answer.document, "replayed": True})
    return answer._replace(headers={**answer.headers, "raftkv-replayed": "true"})


def is_in(key: bytes, query: dict[str, Any]) -> bool:
    """Whether the key is in the range. An empty `end` means no upper bound."""
    return (
        key.startswith(query.get("prefix", b""))
        and key >= query.get("start", b"")
        and not b"" < query.get("end", b"") <= key
    )


def tag_of(record: dict[str, Any]) -> str:
    return f'"{record["mod_revision"]}"'


def without(fields: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: each for name, each in fields.items() if name not in names}


def number(lease: str) -> int:
    return int(lease, 16)


def called(name: bytes) -> str:
    return name.partition(b"/")[2].decode()


def beneath(name: bytes) -> bytes:
    """Return the prefix of the claims on a name."""
    return name.partition(b"/")[0] + b"/" + quote(called(name), safe="").encode() + b"/"


def shown(name: bytes, who: dict[str, Any]) -> dict[str, Any]:
    """Format a claim. A semaphore's places have no order, so they have no tokens."""
    return without(who, "holders", "token") if name.startswith(b"semaphores/") else without(who, "holders")

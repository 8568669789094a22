"""The data model as plainly as it can be written: every version of every key is kept for ever.

The state machine is compared with this after every step. The two share only the numbers of operations and statuses:
rows are packed again from the table in `row_encoding.py`, so a change of format shows.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Iterator
from hashlib import sha256
from struct import pack
from typing import Any, NamedTuple

import msgpack

from raftkv_core.commands import Op, Operator, Outcome, Status, Target
from raftkv_core.interfaces.transport import Change, Record

__all__ = ["Model", "Version"]

_COMPARE = {
    Operator.EQUAL: operator.eq,
    Operator.NOT_EQUAL: operator.ne,
    Operator.LESS: operator.lt,
    Operator.GREATER: operator.gt,
}


class Version(NamedTuple):
    """One value that a key had."""

    create: int
    mod: int
    version: int
    sub: int
    value: bytes
    attributes: dict[str, str] | None
    lease: int = 0

    def row(self) -> bytes:
        numbers = self.create, self.mod, self.version, self.lease, self.sub
        head = pack(">BBQQQQI", 1, bool(self.attributes), *numbers)
        if self.attributes:
            packed = msgpack.packb(dict(sorted(self.attributes.items())))
            head += pack(">H", len(packed)) + packed
        return head + self.value

    def record(self) -> Record:
        return Record(self.create, self.mod, self.version, self.lease, self.value, self.attributes or None)


class Event(NamedTuple):
    revision: int
    sub: int
    key: bytes
    new: Version | None
    old: Version | None
    is_copied: bool = False
    """A move has copied the key, which leaves no history."""

    def history_bytes(self) -> int:
        """Seven bytes of framing, the table key, the head of a change, the key and what it replaced."""
        return 0 if self.is_copied else 7 + 12 + 25 + len(self.key) + (len(self.old.row()) if self.old else 0)

    def change(self) -> Change:
        return Change(
            self.revision,
            self.sub,
            self.key,
            self.new.record() if self.new else None,
            self.old.record() if self.old else None,
        )


class Remembered(NamedTuple):
    data: bytes
    expiry: int
    revision: int
    payload: Any
    turn: int = 0
    """The turn of the last command under this name; 0 if there is only one."""


class Lease(NamedTuple):
    """`own` marks a lease that belongs to a single key. An `expiry` of 0 means that it is ending."""

    ttl: int
    expiry: int
    own: bool


class User(NamedTuple):
    """`rights` has pairs such as ("read", "a*"), ("role", "app") and ("admin", True). A token is its digest and
    its dates."""

    rights_version: int
    rights: frozenset[tuple[str, Any]] = frozenset()
    subject: str = ""
    tokens: tuple[tuple[Any, ...], ...] = ()
    limits: tuple[tuple[str, int], ...] = ()
    is_made_here: bool = False

    def granted(self, kind: str) -> list[Any]:
        return sorted(what for right, what in self.rights if right == kind)

    def fields(self) -> list[Any]:
        rules = [self.granted("read"), self.granted("write")]
        flags = [(flag, True) in self.rights for flag in ("admin", "metrics")]
        later = [self.limits, ("backup", True) in self.rights, self.granted("role"), self.is_made_here]
        while later and not later[-1]:
            later.pop()
        return [self.rights_version, *rules, *flags, self.subject, self.tokens, *later]


class Role(NamedTuple):
    """A permission is a key, the end of its range, and whether it allows writing."""

    permissions: list[list[Any]]
    is_moved: bool = False

    def allowed(self) -> set[tuple[bytes, bytes, bool]]:
        """Return the permissions, with the one to read for each one to write."""
        return {(key, end, each) for key, end, writes in self.permissions for each in (False, writes)}


class Quota(NamedTuple):
    """A limit of -1 is none. Keys from `uncounted` on do not count yet."""

    limits: tuple[int, int]
    uncounted: bytes | None


def _rights(read: list[str], write: list[str], admin: bool, metrics: bool) -> frozenset[tuple[str, Any]]:
    flags = [("admin", True)] * admin + [("metrics", True)] * metrics
    return frozenset([*(("read", rule) for rule in read), *(("write", rule) for rule in write), *flags])


def _is_within(found: bytes, key: bytes, end: bytes | None) -> bool:
    return found == key if end is None else key <= found and (not end or found < end)


def _changes_keys_or_leases(op: int, *arguments: Any) -> bool:
    """A transaction counts with both its branches."""
    if Op(op).name.startswith("TXN"):
        return any(_changes_keys_or_leases(*each) for branch in arguments[1:] for each in branch)
    return Op(op).name.startswith(("PUT", "DELETE", "ADD", "LEASE", "EXPIRE", "SKIP"))


def _password(user: User) -> str | None:
    return next((token[5] for token in user.tokens if token[5:]), None)


def _with_password(user: User, name: str, password: str | None, created_s: int) -> User:
    tokens = [token for token in user.tokens if not token[5:]]
    if password is not None:
        tokens.insert(0, (sha256(f"{name} {password}".encode()).digest(), created_s, 0, "", "", password))
    return user._replace(tokens=tuple(tokens))


def _is_moved(user: User) -> bool:
    return _password(user) is not None and not user.is_made_here


def _can_log_in(user: User) -> bool:
    return bool(user.subject or _password(user)) or any(not token[5:] for token in user.tokens)


def _right_of(role: str) -> tuple[str, Any]:
    return ("admin", True) if role == "root" else ("role", role)


class _Refused(Exception):
    def __init__(self, status: Status) -> None:
        super().__init__(status)
        self.status = status


class Model:
    def __init__(
        self,
        *,
        keys_max: int = 1_024,
        bytes_max: int = 16 << 20,
        tick_removes: int = 256,
        wide: tuple[int, int, int] = (100_000, 48 << 20, 400_000),
        count_step: tuple[int, int] = (2_000, 4 << 20),
    ) -> None:
        self.wide_keys_max, self.wide_bytes_max, self.examined_max = wide
        self.count_step = count_step
        self.keys_max = keys_max
        self.bytes_max = bytes_max
        self.tick_removes = tick_removes
        self.events: list[Event] = []
        self.live: dict[bytes, Version] = {}
        self.revision = 0
        self.compacted = 0
        self.began = 0
        self.base_revision = 0
        """That of the genesis. Unlike `began`, it stays when revisions are skipped."""
        self.clock_ms = 0
        self.cluster_id = b""
        self.history_id = b""
        self.next_history_id = b""
        """Set when it is sealed."""
        self.settings: dict[str, int] = {}
        self.intervals: list[int] = []
        """Each `tick_ms` since the last tick."""
        self.members: dict[str, tuple[tuple[int, ...], bool, dict[str, tuple[str, ...]]]] = {}
        self.dedupe: dict[bytes, Remembered] = {}
        self.leases: dict[int, Lease] = {}
        self.grace: int | None = None
        """The clock when a history began on old leases."""
        self.has_format_5 = False
        self.times: dict[int, tuple[int, int]] = {}
        """By the last revision that has a time: the revision before the first, and the time."""
        self.users: dict[str, User] = {}
        self.roles: dict[str, Role] = {}
        self.user_changes = 0
        self.quotas: dict[bytes, Quota] = {}
        self.move: tuple[str, str, int] | None = None
        """Its source, its phase, and the revision of its last copy or of its end."""
        self._begin()

    # ---------------------------------------------------------------- what a client reads

    def at(self, revision: int) -> dict[bytes, Version]:
        """All keys as they were at `revision`."""
        state: dict[bytes, Version] = {}
        for event in self.events:
            if event.revision <= revision:
                if event.new is None:
                    state.pop(event.key, None)
                else:
                    state[event.key] = event.new
        return state

    def after(self, revision: int) -> list[Event]:
        return [event for event in self.events if event.revision > revision]

    def time_of(self, revision: int) -> int | None:
        following = [self.times[last] for last in sorted(self.times) if last >= revision]
        return following[0][1] if following and following[0][0] < revision else None

    def history(self, key: bytes) -> list[tuple[int, Record | None, str, int | None]]:
        """The state in which each kept revision left the key, and the one that it had before them; newest first."""
        states = {event.revision: event.new for event in self.after(self.compacted) if event.key == key}
        if oldest := self.at(self.compacted).get(key):
            states[oldest.mod] = oldest
        return [
            (revision, state and state.record(), "", self.time_of(revision))
            for revision, state in sorted(states.items(), reverse=True)
        ]

    def users_row(self) -> bytes | None:
        users = [[name, self.users[name].fields()] for name in sorted(self.users)]
        roles = [sorted(self.roles.items())] if self.roles else []
        return b"\x01\x00" + msgpack.packb([self.user_changes, users, *roles]) if self.user_changes else None

    def quota_list(self) -> list[tuple[Any, ...]]:
        return [
            (prefix, *self._use(prefix, self.live), *(None if most < 0 else most for most in limits), at is not None)
            for prefix, (limits, at) in sorted(self.quotas.items())
        ]

    def kept_bytes(self) -> int:
        return sum(event.history_bytes() for event in self.after(self.compacted))

    def dedupe_bytes(self) -> int:
        """Seven bytes of framing, the key; format, flags, hash and expiry; the answer, and 9 for a turn."""
        return sum(
            7 + len(key) + 18 + len(msgpack.packb([known.revision, known.payload])) + 9 * (known.turn > 0)
            for key, known in self.dedupe.items()
        )

    # ---------------------------------------------------------------- commands

    def execute(self, data: bytes, term: int, *, valid: bool = True) -> Outcome:
        """Carry out one command; `valid` False: the caller knows that it is malformed."""
        if not valid:
            return Outcome(Status.INVALID, self.revision)
        op, idempotency_key, *arguments = msgpack.unpackb(data, strict_map_key=False)
        if not self.history_id and op != Op.GENESIS:
            return Outcome(Status.NO_GENESIS, self.revision)
        turn = 0
        if op == Op.IN_TURN:
            op, idempotency_key, *arguments = idempotency_key
            turn = int(idempotency_key.partition(b";turn=")[2])
            data = data[2:]
        name, _, last = (idempotency_key or b"").rpartition(b";turn=")
        named = self.dedupe.get(name)
        if named is not None and named.turn and last in (b"1", b"2"):
            turn = int(last)
        known = self.dedupe.get(idempotency_key)
        begins = known is None
        if turn and (known is None or (named is not None and named.turn)):
            idempotency_key, known, begins = name, named, named is None
            passed = turn > 1 if named is None else named.turn > turn
            if passed and not self.next_history_id:
                return Outcome(Status.TURN_PASSED, self.revision)
            if named is not None and named.turn != turn and (named.turn or self.next_history_id):
                known = None
        if self.next_history_id and known is None:
            return Outcome(Status.SEALED, self.revision)
        if idempotency_key is not None:
            if begins and (
                len(self.dedupe) >= self.settings["dedupe_keys"]
                or self.dedupe_bytes() >= self.settings["dedupe_bytes"]
            ):
                return Outcome(Status.DEDUPE_FULL, self.revision)
            if known is not None and known.data != data:
                return Outcome(Status.IDEMPOTENCY_MISMATCH, self.revision)
            if known is not None:
                return Outcome(Status.OK, known.revision, known.payload, True)
        self._begin()
        before = dict(self.leases)
        try:
            payload = self._carry_out(op, arguments, term)
            self._check_quotas()
        except _Refused as refused:
            self.leases = before
            return Outcome(refused.status, self.revision)
        self.has_format_5 |= op > Op.NAMES_SEEN
        if self._events:
            self.revision += 1
            self.live = self._live
            self.events += self._events
        if self._events or op in (Op.SETTINGS, Op.COMPACT):
            self._forget_history()
        if idempotency_key is not None:
            self._remember(idempotency_key, data, payload, turn)
        return Outcome(Status.OK, self.revision, payload)

    def _begin(self) -> None:
        self._live = dict(self.live)
        self._events: list[Event] = []
        self._touched: list[int] = []
        self._compared = self._examined = 0
        self._is_strict = False
        self._most = self.keys_max, self.bytes_max

    def _carry_out(self, op: int, arguments: list[Any], term: int) -> Any:
        if self.move and self.move[1] != "ended" and _changes_keys_or_leases(op, *arguments):
            raise _Refused(Status.MOVING)
        if Op(op).name.startswith(("MOVE_", "USER_", "PASSWORD_", "ROLE_", "PERMISSION")):
            return getattr(self, f"_{Op(op).name.lower()}")(*arguments)
        if op == Op.PUT:
            return self._put(*arguments)
        if op == Op.DELETE:
            return self._delete(*arguments)
        if op in (Op.TXN, Op.TXN_LEASED):
            return self._txn(*arguments)
        if op in (Op.TXN_WIDE, Op.TXN_STRICT):
            self._most = self.wide_keys_max, self.wide_bytes_max
            self._is_strict = op == Op.TXN_STRICT
            return self._follow(*self._decide(*arguments))
        if op == Op.TOKENS_REVOKE:
            return self._revoke_tokens(*arguments)
        if Op(op).name.startswith(("NAME_ADD", "NAME_REMOVE")):
            change = self._remove_from_user if op in (Op.NAME_REMOVE, Op.NAME_REMOVE_BACKUP) else self._add_to_user
            backup = {("backup", True)} if op in (Op.NAME_ADD_BACKUP, Op.NAME_REMOVE_BACKUP) else set()
            change(arguments[0], _rights(*arguments[1:5]) | backup, *arguments[5:])
            self.user_changes += 1
            return self.user_changes
        if op == Op.NAME_LIMIT:
            return self._limit_user(*arguments)
        if op in (Op.QUOTA_SET, Op.QUOTA_REMOVE, Op.QUOTA_COUNT):
            return {Op.QUOTA_SET: self._set_quota, Op.QUOTA_REMOVE: self._unset}.get(op, self._count)(*arguments)
        if op == Op.ADVERTISE:
            return self._advertise(*arguments)
        if op in (Op.PUT_LEASED, Op.ADD):
            return {Op.PUT_LEASED: self._put_leased, Op.ADD: self._add}[op](*arguments)
        if op == Op.LEASE_GRANT:
            return self._grant(*arguments, own=False)
        if op == Op.LEASE_KEEPALIVE:
            return [self._keep_alive(lease) for lease in arguments[0]]
        if op == Op.LEASE_REVOKE:
            return self._revoke(*arguments)
        if op in (Op.EXPIRE, Op.EXPIRE_PART):
            return self._expire(*arguments)
        if op == Op.SKIP_REVISIONS:
            return self._skip_revisions(*arguments)
        if op == Op.COMPACT:
            return self._compact(*arguments)
        if op == Op.SETTINGS:
            self.settings.update(arguments[0])
            self.intervals.append(self.settings["tick_ms"])
            return None
        if op == Op.REPORT:
            return self._report(*arguments)
        if op == Op.TICK:
            return self._tick(*arguments, term)
        if op in (Op.FORMAT_5, Op.FORMAT_6, Op.FORMAT_7, Op.FORMAT_8, Op.FORMAT_9, Op.FORMAT_10):
            return None
        if op == Op.TIME:
            return self._time(*arguments)
        if op == Op.CHECK:
            return None  # only the nodes compare these
        if op == Op.GENESIS:
            return self._genesis(*arguments)
        if op == Op.SEAL and arguments == [self.history_id]:
            raise _Refused(Status.INVALID)
        if op == Op.SEAL:
            (self.next_history_id,) = arguments
            return None
        raise AssertionError(op)

    def _touch(self, old: Version | None, more: int = 0) -> None:
        self._touched.append(more + (len(old.row()) if old else 0))
        if len(self._touched) > self._most[0] or sum(self._touched) > self._most[1]:
            raise _Refused(Status.TOO_LARGE)

    def _event(self, key: bytes, new: Version | None) -> None:
        old = self._live.pop(key, None)
        if new is not None:
            self._live[key] = new
        self._events.append(Event(self.revision + 1, len(self._events), key, new, old))
        if old and old.lease and old.lease != (new.lease if new else 0) and self.leases[old.lease].own:
            del self.leases[old.lease]

    def _put(self, key: bytes, value: bytes, lease: int, attributes: Any, want: bool) -> Any:
        if lease:
            raise _Refused(Status.LEASE_NOT_FOUND)
        return self._write(key, value, 0, attributes, want)

    def _put_leased(self, key: bytes, value: bytes, lease: int, ttl: int, attributes: Any, want: bool) -> Any:
        if ttl:
            self._grant(lease, ttl, own=True)
        elif not self._lives(lease) or (self.leases[lease].own and self._keys_of(lease) != [key]):
            raise _Refused(Status.LEASE_NOT_FOUND)
        return self._write(key, value, lease, attributes, want)

    def _add(self, key: bytes, delta: int) -> int:
        old = self._live.get(key) or Version(0, 0, 0, 0, b"0", None)
        digits = old.value.removeprefix(b"-")
        if not (1 <= len(digits) <= 19 and set(digits) <= set(b"0123456789")):
            raise _Refused(Status.NOT_A_NUMBER)
        total = int(old.value) + delta
        if not -(2**63) <= total < 2**63:
            raise _Refused(Status.NOT_A_NUMBER)
        self._write(key, str(total).encode(), old.lease, old.attributes, False)
        return total

    def _write(self, key: bytes, value: bytes, lease: int, attributes: Any, want: bool, more: int = 0) -> Any:
        old = self._live.get(key)
        self._touch(old, more)
        revision = self.revision + 1
        create, version = (old.create, old.version + 1) if old else (revision, 1)
        self._event(key, Version(create, revision, version, len(self._events), value, attributes, lease))
        return old.row() if want and old else None

    def _keys(self, key: bytes, end: bytes | None) -> list[bytes]:
        if end is None:
            return [key] if key in self._live else []
        return sorted(k for k in self._live if k >= key and (end == b"" or k < end))

    def _delete(self, key: bytes, end: bytes | None, want: bool) -> Any:
        rows = []
        for found in self._keys(key, end):
            old = self._live[found]
            self._touch(old)
            self._event(found, None)
            rows.append([found, old.row()])
        return [len(rows), rows if want else None]

    def _get(self, key: bytes, end: bytes | None, limit: int) -> Any:
        keys = self._keys(key, end)
        if limit and end is not None:
            keys = keys[:limit]
        for found in keys:
            self._touch(self._live[found])
        return [[found, self._live[found].row()] for found in keys]

    def _txn(self, compares: list[Any], then: list[Any], otherwise: list[Any]) -> Any:
        succeeded = all(self._holds(*compare) for compare in compares)
        payloads = []
        for op, *arguments in then if succeeded else otherwise:
            carry_out = {
                Op.PUT: self._put,
                Op.DELETE: self._delete,
                Op.GET: self._get,
                Op.PUT_LEASED: self._put_leased,
                Op.ADD: self._add,
            }
            payloads.append(carry_out[op](*arguments))
        return [succeeded, payloads]

    def _holds(self, key: bytes, target: int, how: int, operand: Any) -> bool:
        version = self._live.get(key)
        self._compared += len(version.row()) if version else 0
        if self._compared > self.bytes_max:
            raise _Refused(Status.TOO_LARGE)
        return self._compare(version, target, how, operand)

    def _compare(self, version: Version | None, target: int, how: int, operand: Any) -> bool:
        if target == Target.VALUE:
            if version is None:
                return how == Operator.NOT_EQUAL
            return bool(_COMPARE[Operator(how)](version.value, operand))
        numbers = (version.create, version.mod, version.version, version.lease) if version else (0, 0, 0, 0)
        actual = dict(zip((Target.CREATE, Target.MOD, Target.VERSION, Target.LEASE), numbers, strict=True))
        return bool(_COMPARE[Operator(how)](actual[Target(target)], operand))

    # ---------------------------------------------------------------- wide transactions

    def _decide(self, compares: list[Any], then: list[Any], otherwise: list[Any]) -> tuple[bool, list[Any]]:
        succeeded = all(self._all_hold(*compare) for compare in compares)
        chosen = then if succeeded else otherwise
        return succeeded, [[op, *(self._decide(*rest) if op == Op.TXN_WIDE else rest)] for op, *rest in chosen]

    def _all_hold(self, key: bytes, target: int, how: int, operand: Any, end: bytes | None = None) -> bool:
        if self._is_strict and target == Target.MOD:
            last = {event.key: event for event in self.after(self.compacted) if _is_within(event.key, key, end)}
            deletions = [self.compacted, *(event.revision for event in last.values() if event.new is None)]
            if not all(_COMPARE[Operator(how)](revision, operand) for revision in deletions):
                return False
        if self._keys(key, end):
            return all(self._compare(each, target, how, operand) for _key, each in self._examine(key, end, 0))
        return not (end is not None and target == Target.VALUE) and self._compare(None, target, how, operand)

    def _follow(self, succeeded: bool, operations: list[Any]) -> Any:
        carry_out = {
            Op.TXN_WIDE: self._follow,
            Op.PUT: self._put,
            Op.PUT_LEASED: self._put_leased,
            Op.PUT_KEEPING: self._put_keeping,
            Op.ADD: self._add,
            Op.DELETE: self._delete_range,
            Op.DELETE_RANGE: self._delete_range,
            Op.RANGE: self._range,
            Op.GET: lambda key, end, limit: self._range(key, end, 0, limit or None, False, False)[0],
        }
        return [succeeded, [carry_out[op](*arguments) for op, *arguments in operations]]

    def _examine(self, key: bytes, end: bytes | None, revision: int) -> Iterator[tuple[bytes, Version]]:
        """The keys at `revision`. Each key costs one, also if it was deleted in the kept history, and each of its
        changes since that revision costs one more."""
        kept = [event for event in self.events + self._events if revision and event.revision > self.compacted]
        then = self.at(revision) if revision else self._live
        for found in sorted({*self._live, *(event.key for event in kept)}):
            if _is_within(found, key, end):
                self._examined += 1 + sum(event.key == found and event.revision > revision for event in kept)
                if self._examined > self.examined_max:
                    raise _Refused(Status.TOO_LARGE)
                if found in then:
                    yield found, then[found]

    def _range(self, key: bytes, end: bytes | None, revision: int, limit: Any, keys_only: bool, count: bool) -> Any:
        if revision > self.revision:
            raise _Refused(Status.FUTURE_REVISION)
        if revision and revision < self.compacted:
            raise _Refused(Status.COMPACTED)
        rows, left_out = [], 0
        for found, version in self._examine(key, end, revision):
            if len(rows) == limit:
                left_out += 1
                if not count:
                    break
            else:
                shown = version._replace(value=b"") if keys_only else version
                self._touch(shown, 1 + len(found))
                rows.append([found, shown.row()])
        return [rows, left_out > 0, len(rows) + left_out if count else None]

    def _delete_range(self, key: bytes, end: bytes | None, want: bool) -> Any:
        rows, _more, _count = self._range(key, end, 0, None, False, False)
        for found, _row in rows:
            self._event(found, None)
        return [len(rows), rows if want else None]

    def _put_keeping(self, key: bytes, value: bytes | None, lease: int | None, want: bool) -> Any:
        if key not in self._live:
            raise _Refused(Status.KEY_NOT_FOUND)
        if lease and (not self._lives(lease) or (self.leases[lease].own and self._keys_of(lease) != [key])):
            raise _Refused(Status.LEASE_NOT_FOUND)
        old = self._live[key]
        lease = old.lease if lease is None else lease
        if value is None:
            return self._write(key, old.value, lease, old.attributes, want, len(old.value))
        return self._write(key, value, lease, None, want)

    # ---------------------------------------------------------------- leases

    def _lives(self, lease: int) -> bool:
        return lease in self.leases and self.leases[lease].expiry > 0

    def _keys_of(self, lease: int) -> list[bytes]:
        return sorted(key for key, version in self._live.items() if version.lease == lease)

    def _expiry(self, ttl: int, since: int) -> int:
        """A whole interval may have passed since the last tick, and the clock may run 1 % fast."""
        return since + ttl + math.ceil(ttl / 100) + self.settings["tick_ms"]

    def _grant(self, lease: int, ttl: int, *, own: bool) -> None:
        if lease in self.leases:
            raise _Refused(Status.LEASE_EXISTS)
        self.leases[lease] = Lease(ttl, self._expiry(ttl, self.clock_ms), own)

    def _keep_alive(self, lease: int) -> int:
        if not self._lives(lease):
            return 0
        known = self.leases[lease]
        self.leases[lease] = known._replace(expiry=self._expiry(known.ttl, self.clock_ms))
        return known.ttl

    def _revoke(self, lease: int) -> int:
        if not self._lives(lease):
            raise _Refused(Status.LEASE_NOT_FOUND)
        return self._end(lease)

    def _expire(self, lease: int, seen: int, keys_max: float = math.inf) -> int:
        known = self.leases.get(lease)
        if known is None or known.expiry != seen:
            return 0
        if known.expiry and self.grace is not None:
            known = known._replace(expiry=max(known.expiry, self._expiry(known.ttl, self.grace)))
            self.leases[lease] = known
        return self._end(lease, keys_max) if known.expiry <= self.clock_ms else 0

    def _end(self, lease: int, keys_max: float = math.inf) -> int:
        """Remove as many of the lease's keys as one command may."""
        keys = self._keys_of(lease)
        if self.has_format_5:
            self._most = self.wide_keys_max, self.wide_bytes_max
        gone = 0
        while keys[gone:] and gone < min(keys_max, self._most[0]):
            if sum(len(self._live[key].row()) for key in keys[: gone + 1]) > self._most[1]:
                break
            gone += 1
        if gone < len(keys):
            self.leases[lease] = self.leases[lease]._replace(expiry=0)
        for key in keys[:gone]:
            self._touch(self._live[key])
            self._event(key, None)
        if gone == len(keys):
            self.leases.pop(lease, None)
        return gone

    # ---------------------------------------------------------------- users

    def _add_to_user(self, name: str, rights: frozenset[Any], subject: str, digest: bytes, *dates: int) -> None:
        """A token is stored whatever its dates say."""
        if subject and any(known.subject == subject for other, known in self.users.items() if other != name):
            raise _Refused(Status.INVALID)
        user = self.users.get(name, User(self.user_changes + 1))
        if subject and user.subject and subject != user.subject:
            user = user._replace(rights_version=self.user_changes + 1)
        if digest and digest not in [token[0] for token in user.tokens]:
            user = user._replace(tokens=(*user.tokens, (digest, *dates)))
        self.users[name] = user._replace(rights=user.rights | rights, subject=subject or user.subject)

    def _revoke_tokens(self, issuer: str, person: str) -> int:
        exchanged = [(name, token) for name, user in self.users.items() for token in user.tokens if token[3:]]
        found = [(name, token) for name, token in exchanged if token[3:] == (issuer or token[3], person or token[4])]
        if not found:
            raise _Refused(Status.NOT_GRANTED)
        self.user_changes += 1
        for name, token in found:
            left = tuple(each for each in self.users[name].tokens if each != token)
            self.users[name] = self.users[name]._replace(rights_version=self.user_changes, tokens=left)
        return self.user_changes

    def _limit_user(self, name: str, changes: dict[str, int | None]) -> int:
        if name not in self.users:
            raise _Refused(Status.NO_SUCH_NAME)
        limits = dict.fromkeys(("writes", "write_bytes", "reads", "watches", "leases"))
        limits |= dict(self.users[name].limits) | changes
        self.users[name] = self.users[name]._replace(
            limits=tuple(row for row in limits.items() if row[1] is not None)
        )
        self.user_changes += 1
        return self.user_changes

    def _remove_from_user(self, name: str, rights: frozenset[Any], subject: bool, token_id: bytes) -> None:
        if name not in self.users:
            raise _Refused(Status.NO_SUCH_NAME)
        user = self.users[name]
        tokens = tuple(token for token in user.tokens if token[0][:4] != token_id)
        if rights - user.rights or (subject and not user.subject) or (token_id and tokens == user.tokens):
            raise _Refused(Status.NOT_GRANTED)
        left = user.rights - rights, "" if subject else user.subject, tokens
        self.users[name] = User(self.user_changes + 1, *left, user.limits, user.is_made_here)
        if not (rights or subject or token_id):
            del self.users[name]

    def _user(self, name: str) -> User:
        if name not in self.users:
            raise _Refused(Status.NO_SUCH_NAME)
        return self.users[name]

    def _count_change(self) -> int:
        self.user_changes += 1
        return self.user_changes

    def _keep_an_admin(self, name: str) -> None:
        admins = {each for each, user in self.users.items() if user.granted("admin") and _can_log_in(user)}
        if self._user(name).granted("admin") and not admins - {name}:
            raise _Refused(Status.LAST_ADMIN)

    def _user_create(self, name: str, password: str, created_s: int) -> int:
        if name in self.users:
            raise _Refused(Status.USER_EXISTS)
        is_taken = any(user.subject == name for user in self.users.values())
        user = User(self.user_changes + 1, subject="" if password or is_taken else name, is_made_here=True)
        self.users[name] = _with_password(user, name, password, created_s)
        return self._count_change()

    def _user_delete(self, name: str) -> int:
        self._keep_an_admin(name)
        del self.users[name]
        return self._count_change()

    def _password_set(self, name: str, password: str, created_s: int) -> int:
        old = self._user(name)
        if _password(old) in ("", password or None):
            return self.user_changes
        new = _with_password(old, name, password or None, created_s)
        if not _can_log_in(new):
            self._keep_an_admin(name)
        self.users[name] = new._replace(rights_version=self.user_changes + 1, is_made_here=not _is_moved(old))
        return self._count_change()

    # ---------------------------------------------------------------- roles

    def _role(self, role: str) -> Role:
        if role not in self.roles:
            raise _Refused(Status.NO_SUCH_ROLE)
        return self.roles[role]

    def _replace_roles(self, roles: dict[str, Role]) -> int:
        """A holder that loses anything gets a new version."""
        for name, user in self.users.items():
            held = self.roles.keys() & user.granted("role")
            gone = {("role", role) for role in held - roles.keys()}
            if gone or any(self.roles[role].allowed() - roles[role].allowed() for role in held):
                self.users[name] = user._replace(rights_version=self.user_changes + 1, rights=user.rights - gone)
        self.roles = roles
        return self._count_change()

    def _set_permissions(self, role: str, permissions: list[list[Any]]) -> int:
        unique = [each for place, each in enumerate(permissions) if each not in permissions[:place]]
        new = self.roles.get(role, Role([]))._replace(permissions=sorted(unique, key=operator.itemgetter(0)))
        return self._replace_roles(self.roles | {role: new})

    def _role_create(self, role: str) -> int:
        if role in self.roles:
            raise _Refused(Status.ROLE_EXISTS)
        return self._set_permissions(role, [])

    def _role_delete(self, role: str) -> int:
        if role == "root":
            raise _Refused(Status.LAST_ADMIN)
        self._role(role)
        return self._replace_roles({name: each for name, each in self.roles.items() if name != role})

    def _role_add(self, role: str, permissions: list[list[Any]]) -> int:
        return self._set_permissions(role, self.roles.get(role, Role([])).permissions + permissions)

    def _permission_set(self, role: str, permissions: list[list[Any]]) -> int:
        [new] = permissions
        replaced = [new if each[:2] == new[:2] else each for each in self._role(role).permissions]
        return self._set_permissions(role, [*replaced, new])

    def _permissions_remove(self, role: str, permissions: list[list[Any]]) -> int:
        old = self._role(role)
        if any(tuple(each) not in old.allowed() for each in permissions):
            raise _Refused(Status.NOT_GRANTED)
        removed = permissions + [[key, end, True] for key, end, _writes in permissions]
        return self._set_permissions(role, [each for each in old.permissions if each not in removed])

    def _role_grant(self, role: str, name: str) -> int:
        user = self._user(name)
        if role != "root":
            self._role(role)
        self.users[name] = user._replace(rights=user.rights | {_right_of(role)})
        return self._count_change()

    def _role_revoke(self, role: str, name: str) -> int:
        user = self._user(name)
        if _right_of(role) not in user.rights:
            raise _Refused(Status.ROLE_NOT_GRANTED)
        if role == "root":
            self._keep_an_admin(name)
        self.users[name] = user._replace(rights_version=self.user_changes + 1, rights=user.rights - {_right_of(role)})
        return self._count_change()

    # ---------------------------------------------------------------- quotas

    def _use(self, prefix: bytes, live: dict[bytes, Version]) -> tuple[int, int]:
        end = self.quotas[prefix].uncounted
        counted = [key for key in live if key.startswith(prefix) and (end is None or key < end)]
        return len(counted), sum(len(key) + len(live[key].value) for key in counted)

    def _check_quotas(self) -> None:
        for prefix, (limits, uncounted) in self.quotas.items():
            numbers = zip(self._use(prefix, self.live), self._use(prefix, self._live), limits, strict=True)
            if uncounted is None and any(after > before and after > most >= 0 for before, after, most in numbers):
                raise _Refused(Status.QUOTA_EXCEEDED)

    def _set_quota(self, prefix: bytes, *wanted: int | None) -> None:
        old, uncounted = self.quotas.get(prefix, Quota((-1, -1), prefix))
        keys, size = (kept if given is None else given for kept, given in zip(old, wanted, strict=True))
        self.quotas[prefix] = Quota((keys, size), uncounted)
        self._count(prefix)

    def _unset(self, prefix: bytes) -> None:
        if self.quotas.pop(prefix, None) is None:
            raise _Refused(Status.NO_SUCH_QUOTA)

    def _count(self, prefix: bytes) -> None:
        quota = self.quotas.get(prefix)
        if quota is None or quota.uncounted is None:
            return
        left = sorted(key for key in self.live if key.startswith(prefix) and key >= quota.uncounted)
        sizes: list[int] = []
        while left and len(sizes) < self.count_step[0] and sum(sizes) < self.count_step[1]:
            sizes.append(len(left[0]) + len(self.live[left.pop(0)].value))
        self.quotas[prefix] = quota._replace(uncounted=left[0] if left else None)

    # ---------------------------------------------------------------- a move

    def _phase(self, source: str) -> str:
        if self.move is None or self.move[0] != source or self.move[1] == "ended":
            raise _Refused(Status.INVALID)
        return self.move[1]

    def _adopt(self, lease: int, ttl: int) -> None:
        self.leases[lease] = Lease(ttl, self._expiry(ttl, self.clock_ms), False)

    def _move_copy(self, source: str, revision: int, keys: list[Any], is_last: bool) -> None:
        if self.move is None:
            if self.live or self.revision > revision:
                raise _Refused(Status.INVALID)
        elif self._phase(source) == "following" and revision <= self.revision:
            return
        elif revision < self.move[2]:
            raise _Refused(Status.INVALID)
        for key, value, lease, *numbers in keys:
            self._touch(self._live.pop(key, None))
            if value is not None:
                self._live[key] = Version(*numbers, 0, value, None, lease)
                if lease and lease not in self.leases:
                    self._adopt(lease, 60_000)
        self._check_quotas()
        self.live = self._live
        self.revision = self.compacted = max(self.revision, revision - (not is_last))
        self.events += [Event(self.revision, 0, key, self.live.get(key), None, True) for key, *_rest in keys]
        self.move = source, "following" if is_last else "copying", revision

    def _move_replay(self, source: str, revision: int, keys: list[Any]) -> None:
        if self._phase(source) == "copying" or revision > self.revision + 1:
            raise _Refused(Status.FUTURE_REVISION)
        for key, value, lease, *numbers in keys if revision > self.revision else ():
            old = self._live.get(key)
            fitting = [old.create, revision, old.version + 1] if old else [revision, revision, 1]
            if value is None and old:
                self._delete(key, None, False)
            elif value is not None and numbers == fitting:
                if lease and lease not in self.leases:
                    self._adopt(lease, 60_000)
                self._write(key, value, lease, None, False)
            else:
                raise _Refused(Status.INVALID)

    def _move_leases(self, source: str, leases: list[int], ttls: list[int]) -> None:
        self._phase(source)
        for lease, ttl in zip(leases, ttls, strict=True):
            if ttl:
                self._adopt(lease, ttl)
            elif not self._keys_of(lease):
                self.leases.pop(lease, None)

    def _move_names(self, source: str, names: list[Any], created_s: int) -> int:
        return self._move_roles(source, names, created_s, [])

    def _move_roles(self, source: str, names: list[Any], created_s: int, roles: list[Any]) -> int:
        self._phase(source)
        own_roles = {name: role for name, role in self.roles.items() if not role.is_moved}
        moved_roles = {name: Role(permissions, is_moved=True) for name, permissions, _holders in roles}
        if (own_roles.keys() & moved_roles.keys()) - {"root"}:
            raise _Refused(Status.INVALID)
        own = {name: user for name, user in self.users.items() if not _is_moved(user)}
        users = dict(own)
        for name, read, write, admin, subject, password in names:
            if name in own or (subject and any(user.subject == subject for user in users.values())):
                raise _Refused(Status.INVALID)
            old = self.users.get(name, User(0))
            kept = {right for right in old.rights if right[0] in ("metrics", "backup")}
            held = {("role", role) for role, _permissions, holders in roles if name in holders and role != "root"}
            new = old._replace(rights=_rights(read, write, admin, False) | kept | held, subject=subject)
            if password != _password(old):
                new = _with_password(new, name, password, created_s)
            users[name] = new if new == old else new._replace(rights_version=self.user_changes + 1)
        self.users = users
        return self._replace_roles(moved_roles | own_roles)

    def _move_end(self, source: str, revision: int) -> None:
        if self.move != (source, "ended", revision):
            if self._phase(source) == "copying" or revision != self.revision:
                raise _Refused(Status.INVALID)
            self.move, self.grace = (source, "ended", revision), self.clock_ms or None

    # ---------------------------------------------------------------- the store itself

    def _compact(self, revision: int) -> None:
        if revision > self.revision:
            raise _Refused(Status.FUTURE_REVISION)
        if revision < self.compacted:
            raise _Refused(Status.COMPACTED)
        self.compacted = revision
        self._forget_times()

    def _time(self, after: int, revision: int, time_ms: int) -> None:
        if revision > self.revision:
            raise _Refused(Status.FUTURE_REVISION)
        if revision > max(self.times, default=-1):
            self.times[revision] = after, time_ms
        self._forget_times()

    def _forget_times(self) -> None:
        if self.has_format_5 and self.compacted > self.began:
            self.times = {revision: time for revision, time in self.times.items() if revision >= self.compacted}

    def _forget_history(self) -> None:
        """Compact one revision after another, until both limits are met."""
        while (
            self.revision - self.compacted > self.settings["history_revisions"]
            or self.kept_bytes() > self.settings["history_bytes"]
        ):
            self.compacted += 1

    def _report(self, node_id: str, formats: list[int], low_space: bool, gone: bool) -> None:
        if gone:
            self.members.pop(node_id, None)
        else:
            self.members[node_id] = (tuple(formats), low_space, self.members.get(node_id, (0, 0, {}))[2])

    def _advertise(self, node_id: str, transport: str, urls: list[str]) -> None:
        if node_id not in self.members:
            raise _Refused(Status.INVALID)
        self.members[node_id][2][transport] = tuple(urls)
        if not urls:
            del self.members[node_id][2][transport]

    def _genesis(
        self, cluster: bytes, history: bytes, _form: int, settings: dict[str, int], base_revision: int, _base: Any
    ) -> None:
        if self.history_id:
            raise _Refused(Status.NO_GENESIS)
        self.cluster_id, self.history_id = cluster, history
        self.settings = dict(settings)
        self.intervals = [settings["tick_ms"]]
        self.grace = self.clock_ms if self.leases else self.grace
        self.revision = self.compacted = self.began = self.base_revision = base_revision

    def _skip_revisions(self, revision: int) -> None:
        if revision > self.compacted:
            if self.live:
                raise _Refused(Status.INVALID)
            self.revision = self.compacted = self.began = max(revision, self.revision + 1)

    def _tick(self, term: int, interval_ms: int, entry_term: int) -> None:
        if term != entry_term:
            return
        self.clock_ms += min(interval_ms, *self.intervals)
        self.intervals = [self.settings["tick_ms"]]
        expired = sorted((r.expiry, key) for key, r in self.dedupe.items() if r.expiry <= self.clock_ms)
        for _expiry, key in expired[: self.tick_removes]:
            del self.dedupe[key]

    def _remember(self, key: bytes, data: bytes, payload: Any, turn: int) -> None:
        if len(msgpack.packb([self.revision, payload])) > self.settings["dedupe_outcome_bytes"]:
            payload = None
        expiry = self.clock_ms + self.settings["dedupe_ttl_ms"] + self.settings["tick_ms"]
        if turn:
            known = self.dedupe.get(key)
            lasts = known is not None and known.expiry >= expiry
            expiry = known.expiry if lasts else expiry + self.settings["dedupe_ttl_ms"]
        self.dedupe[key] = Remembered(data, expiry, self.revision, payload, turn)

    def begin_new_epoch(self) -> None:
        """Change the data as a restore does before the next genesis."""
        self.history_id = self.cluster_id = self.next_history_id = b""
        self.members = {}
        self.compacted = self.revision

    def continue_after_seal(self) -> None:
        """Change the data as a change of engine does."""
        self.history_id, self.next_history_id = self.next_history_id, b""

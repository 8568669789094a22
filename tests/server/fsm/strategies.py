"""Random commands: drawn in the abstract, made concrete against the model, with a bias towards edge cases."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgpack
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st

from raftkv_core import commands
from raftkv_core.commands import Op, Operator, Permission, Target
from raftkv_core.commands.opcodes import format_of
from raftkv_core.commands.sequence_numbers import SEQUENCED_HEAD
from tests.server.fsm.harness import genesis
from tests.server.fsm.model import Lease, Model
from tests.support.old_formats import raise_format


def examples(quick: int) -> settings:
    """`quick` examples by default; with --hypothesis-profile=long, fifteen times as many."""
    scale = settings().max_examples / settings.get_profile("default").max_examples
    return settings(
        max_examples=max(1, int(quick * scale)),
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
    )


class Command(NamedTuple):
    data: bytes
    valid: bool = True


NEXT_HISTORY = b"next" * 4
KEYS = [b"a", b"a\x00", b"ab", b"b", b"\x00", b"\xff", b"\xff" * 480]
IDEMPOTENCY_KEYS = [b"i", b"j", b"l" * 128, b"s", b"s;turn=1", b"s;turn=2"]
TURN_NAMES = [b"s", b"t"]
SMALL_SETTINGS = {
    "history_revisions": [0, 1, 3, 10, 1_000],
    "history_bytes": [0, 60, 200, 700, 1 << 30],
    "dedupe_ttl_ms": [1_000, 3_000],
    "dedupe_keys": [0, 2, 3, 100],
    "dedupe_bytes": [0, 100, 200, 1 << 30, 1 << 30, 1 << 30],
    "dedupe_outcome_bytes": [0, 8, 60, 4_096],
    "tick_ms": [500, 1_000],
}

small_settings = st.fixed_dictionaries({name: st.sampled_from(values) for name, values in SMALL_SETTINGS.items()})

Action = tuple[Any, ...]


@st.composite
def weighted(draw: Any, *choices: tuple[int, st.SearchStrategy[Any]]) -> Any:
    """Draw from one of the strategies, by weight. (`one_of` drops duplicates.)"""
    table = [strategy for times, strategy in choices for _ in range(times)]
    return draw(table[draw(st.integers(0, len(table) - 1))])


_keys = st.sampled_from(KEYS)
_bounds = st.sampled_from([b"", *KEYS])
_values = st.one_of(
    st.sampled_from([b"", b"1", b"2"]), st.binary(max_size=4), st.sampled_from([b"x" * 50, b"y" * 150])
)
_attributes = st.sampled_from([None, None, None, {}, {"t": "x"}, {"z": "1", "b": "é"}])
_flags = st.booleans()
_idempotency = st.sampled_from([None] * 20 + IDEMPOTENCY_KEYS)
_leases = st.sampled_from([7, 8, 9])
_ttls = st.sampled_from([1, 1_000, 3_000])
_lease_and_ttl = st.one_of(*[st.just((0, 0))] * 4, st.tuples(_leases, st.sampled_from([0, 0, 1_000, 3_000])))
_deltas = st.sampled_from([1, 1, -3, 1 << 62, -(1 << 63)])
_ranges = st.one_of(st.tuples(_keys, st.none()), st.tuples(_bounds, _bounds))
_changed_settings = st.fixed_dictionaries(
    {}, optional={name: st.sampled_from(values) for name, values in SMALL_SETTINGS.items()}
)

_adds = st.tuples(st.just(Op.ADD), _keys, _deltas)
_puts = st.tuples(st.just(Op.PUT), _keys, _values, _lease_and_ttl, _attributes, _flags)
_deletes = st.tuples(st.just(Op.DELETE), _ranges, _flags)
_gets = st.tuples(st.just(Op.GET), _ranges, st.sampled_from([0, 1, 2, 1_000]))
_turns = weighted((3, _puts), (1, _adds), (1, _deletes))
_operations = st.lists(weighted((4, _puts), (1, _adds), (1, _deletes), (1, _gets)), max_size=9)
_compares = st.lists(
    st.one_of(
        st.tuples(
            _keys,
            st.sampled_from([Target.CREATE, Target.MOD, Target.VERSION, Target.LEASE]),
            st.sampled_from(Operator),
            st.integers(-1, 1),
        ),
        st.tuples(_keys, st.just(Target.VALUE), st.sampled_from(Operator), _values),
    ),
    max_size=2,
)
_wide_compares = st.lists(
    st.one_of(
        st.tuples(
            _ranges, st.sampled_from([Target.MOD, Target.VERSION]), st.sampled_from(Operator), st.integers(0, 2)
        ),
        st.tuples(_ranges, st.just(Target.VALUE), st.sampled_from(Operator), _values),
    ),
    max_size=1,
)
_wide_ranges = st.one_of(st.just((b"", b"")), _ranges)
_ages = st.sampled_from([None, None, -1, 0, 1, 2, 5])
_wide_leaves = weighted(
    (3, _puts),
    (1, st.one_of(_adds, _deletes, _gets)),
    (4, st.tuples(st.just(Op.RANGE), _wide_ranges, _ages, st.sampled_from([None, 0, 1, 2]), _flags, _flags)),
    (1, st.tuples(st.just(Op.DELETE_RANGE), _bounds, _bounds, _flags)),
    (2, st.tuples(st.just(Op.PUT_KEEPING), _keys, st.none() | _values, st.sampled_from([None, None, 0, 7]), _flags)),
)


def _wide(operations: st.SearchStrategy[Action]) -> st.SearchStrategy[Action]:
    branch = st.lists(operations, max_size=3)
    return st.tuples(st.just(Op.TXN_WIDE), _wide_compares, branch, branch)


_wides = _wide(weighted((4, _wide_leaves), (1, _wide(_wide_leaves))))
_strict_compares = st.tuples(
    weighted((3, st.none()), (1, _wide_ranges)),
    st.sampled_from([Operator.LESS] * 3 + [*Operator]),
    st.integers(-1, 1),
)
"""A compare of `MOD` with a revision near that of the last deletion. None stands for the key that it deleted."""
_names = st.sampled_from(["red", "red", "blue"])
_rules = st.sampled_from([[], [], [], ["a*"], ["b", "a*"]])
_seldom = st.sampled_from([False, False, False, True])
_rights = st.one_of(
    st.tuples(st.just([]), st.just([]), st.just(False), st.just(False), _seldom),
    st.tuples(_rules, _rules, _seldom, _seldom, _seldom),
)
_limits = st.sampled_from([{"leases": 0, "writes": 5}, {"leases": None}, {"writes": None, "reads": 1}])
_subjects = st.sampled_from(["", "", "x", "blue"])
_passwords = st.sampled_from(["", *(f"$2a$10${letter * 53}" for letter in "ab")])
_roles = st.sampled_from(["app", "app", "web", "root"])
_permission = st.builds(Permission, st.sampled_from([b"a", b"a", b"b"]), st.sampled_from([b"", b"c"]), st.booleans())
_permissions = st.lists(_permission, min_size=1, max_size=2, unique=True)
_digests = st.sampled_from([b"", b"s" * 32, b"t" * 32, b"u" * 32])
_urls = st.sampled_from([[], ["http://a:1"], ["http://a:1", "http://b:2"]])
_prefixes = st.sampled_from([b"", b"", b"a", b"a", b"a\x00", b"ab", b"b", b"\xff"])
_quotas = st.tuples(
    _prefixes,
    st.sampled_from([None, None, -1, 0, 2, 4]),
    st.sampled_from([None, None, -1, 3, 60, 200, 600]),
)
GARBAGE = [
    data if isinstance(data, bytes) else msgpack.packb(data)
    for data in [
        b"",
        b"\xc1",
        b"\x95\x01\xc0",
        [],
        [1],
        [99, None],
        [15, None, b"a", None, 0],
        [True, None, b"a", b"", 0, None, False],
        [1, b"", b"a", b"", 0, None, False],
        [1, b"i" * 129, b"a", b"", 0, None, False],
        [1, "i", b"a", b"", 0, None, False],
        [1, None, b"", b"", 0, None, False],
        [1, None, b"a" * 481, b"", 0, None, False],
        [1, None, b"a", "text", 0, None, False],
        [1, None, b"a", b"", -1, None, False],
        [1, None, b"a", b"", 0, {"a": 1}, False],
        [1, None, b"a", b"", 0, None, 0],
        [2, None, b"b", b"a", False],
        [2, None, b"b", b"b", False],
        [3, None, [], []],
        [3, None, [[b"a", 1, 1, b""]], [], []],
        [3, None, [[b"a", 4, 1, 1]], [], []],
        [3, None, [[b"a", 1, 5, 1]], [], []],
        [3, None, [], [[3, [], [], []]], []],
        [3, None, [], [], [[1, b"a"]]],
        [4, None, -1],
        [5, None, {"nothing": 1}],
        [5, None, {"tick_ms": True}],
        [8, None, 1 << 63, 1_000],
        [9, None, b"short"],
        [11, None, 0, 1_000],
        [11, None, 7, 0],
        [12, None, []],
        [13, None, 1 << 63],
        [14, None, 7, -1],
        [16, None, b"a", 1 << 63],
        [17, None, b"a", b"", 0, 0, None, False],
        [18, None, [], [[11, 7, 1_000]], []],
        [18, None, [[b"a", 1, 1, 0, b"b"]], [], []],
        [18, None, [], [[22, b"a", b"b", False]], []],
        [20, None, [], [[20, [], [[22, b"a", None, False]], []]], []],
        [20, None, [], [], [[20, 1, 2, 3]]],
        [20, None, [[b"a", 1, 1, 0, "b"]], [], []],
        [20, None, [], [[21, b"a", b"b" * 481, 0, None, False, False]], []],
        [21, None, b"a", None, 0, None, False, False],
        [23, None, b"a", None, None, False],
        [24, None, "n1", "etcd", ["a\nb"]],
        [26, None, "red", [], [], False, False, "", b"t" * 32, 1, 2],
        [32, None, "red", [], [], False, False, "", b"t" * 32, 1],
        [32, None, "red", [], [], False, False, "", b"t" * 32, 1, -1],
        [35, None, [], 1, 1],
        [35, None, b"a", -2, None],
        [36, None, b"a" * 481],
        [37, None, "a"],
        [20, None, [], [[31, [], [], []]], []],
        [19, None, 1, [1, b"s;turn=1", b"a", b"", 0, None, False]],
        [19, [19, [1, b"s;turn=1", b"a", b"", 0, None, False]]],
    ]
]

_RETRY = "send an earlier command again"
_EXACT = "keep the bytes of so many revisions exactly, or one byte more or less"

role_actions: st.SearchStrategy[Action] = weighted(
    (2, st.tuples(st.sampled_from([Op.USER_CREATE, Op.PASSWORD_SET]), _names, _passwords, st.just(5))),
    (1, st.tuples(st.just(Op.USER_DELETE), _names)),
    (1, st.tuples(st.sampled_from([Op.ROLE_CREATE, Op.ROLE_DELETE]), _roles)),
    (4, st.tuples(st.sampled_from([Op.ROLE_GRANT, Op.ROLE_GRANT, Op.ROLE_REVOKE]), _roles, _names)),
    (3, st.tuples(st.sampled_from([Op.ROLE_ADD, Op.PERMISSIONS_REMOVE]), _roles, _permissions)),
    (1, st.tuples(st.just(Op.PERMISSION_SET), _roles, _permission)),
)
"""Changes of roles, and etcd's changes of users."""
actions: st.SearchStrategy[Action] = weighted(
    (8, st.tuples(st.just(Op.PUT), _puts, _idempotency)),
    (3, st.tuples(st.just(Op.DELETE), _deletes, _idempotency)),
    (6, st.tuples(st.just(Op.TXN), _compares, _operations, _operations, _idempotency)),
    (5, st.tuples(st.just(Op.TXN_WIDE), _wides, st.sampled_from([None] * 8 + [b"i", b"s;turn=1"]))),
    (3, st.tuples(st.just(Op.TXN_STRICT), _strict_compares, _wides, _flags)),
    (2, st.tuples(st.just(Op.NAME_ADD), _names, _rights, _subjects, _digests, st.sampled_from([0, 1, 9, 1 << 62]))),
    (1, st.tuples(st.just(Op.NAME_REMOVE), _names, _rights, _seldom, _digests)),
    (1, st.tuples(st.just(Op.NAME_ADD_EXCHANGED), _names, _digests, st.sampled_from(["ax", "ay", "bx"]))),
    (1, st.tuples(st.just(Op.TOKENS_REVOKE), st.sampled_from([("a", ""), ("", "x"), ("a", "x")]))),
    (1, st.tuples(st.just(Op.NAME_LIMIT), _names, _limits)),
    (3, role_actions),
    (1, st.tuples(st.just(Op.ADVERTISE), st.sampled_from(["n1", "n2"]), st.sampled_from(["x", "etcd"]), _urls)),
    (3, st.tuples(st.just(Op.QUOTA_SET), _quotas)),
    (1, st.tuples(st.just(Op.QUOTA_REMOVE), _prefixes)),
    (1, st.tuples(st.just(Op.QUOTA_COUNT), _prefixes)),
    (1, st.tuples(st.just(Op.ADD), _adds, _idempotency)),
    (2, st.tuples(st.just(Op.LEASE_GRANT), _leases, _ttls, _idempotency)),
    (1, st.tuples(st.just(Op.LEASE_KEEPALIVE), st.lists(_leases, min_size=1, max_size=3))),
    (1, st.tuples(st.just(Op.LEASE_REVOKE), _leases, _idempotency)),
    (1, st.tuples(st.just(Op.EXPIRE_PART), st.integers(0, 9), st.integers(1, 2))),
    (4, st.tuples(st.just(Op.EXPIRE), st.integers(0, 9), st.sampled_from([0, 0, 0, 1]))),
    (1, st.tuples(st.sampled_from([Op.FORMAT_5, Op.FORMAT_6, Op.FORMAT_7, Op.FORMAT_8, Op.FORMAT_9, Op.FORMAT_10]))),
    (2, st.tuples(st.just(Op.TIME), st.integers(0, 3), st.integers(-1, 2), st.integers(0, 9))),
    (1, st.tuples(st.just(Op.SKIP_REVISIONS), st.integers(0, 20))),
    (1, st.tuples(st.just(Op.COMPACT), st.integers(-1, 6))),
    (1, st.tuples(st.just(Op.SETTINGS), _changed_settings)),
    (1, st.tuples(st.just(Op.REPORT), st.sampled_from(["n1", "n2"]), _flags, st.sampled_from([False, False, True]))),
    (1, st.tuples(st.just(Op.CHECK), st.sampled_from(["n1", "n2"]))),
    (2, st.tuples(st.just(Op.TICK), st.sampled_from([0, 0, 0, 1]), st.sampled_from([0, 0, 0, 100, 60_000]))),
    (1, st.tuples(st.sampled_from([Op.GENESIS] * 20 + [Op.SEAL]), _idempotency)),
    (1, st.tuples(st.just(Op.GET), st.sampled_from(GARBAGE))),
    (3, st.tuples(st.just(Op.IN_TURN), st.sampled_from(TURN_NAMES), st.sampled_from([-1, 0, 1, 1, 1, 3]), _turns)),
    (2, st.tuples(st.just(_RETRY), st.integers(0, 5))),
    (1, st.tuples(st.just(_EXACT), st.integers(0, 6), st.integers(-1, 1))),
)
"""Abstract commands. `Sender.encode` fills in the parts that depend on the state: revisions and terms."""


_moved_keys = st.lists(
    st.tuples(_keys, weighted((3, _values), (1, st.none())), st.sampled_from([0, 0, 7, 8]), st.integers(0, 3)),
    max_size=4,
)
_moved_names = st.lists(
    st.tuples(_names, _rules, _rules, _seldom, _subjects, _passwords),
    max_size=2,
    unique_by=lambda each: each[0],
)
_moved_roles = st.lists(st.tuples(_roles, _permissions, st.lists(_names, max_size=2)), max_size=1)
_sources = st.sampled_from(["etcd"] * 19 + ["another"])
move_actions: st.SearchStrategy[Action] = weighted(
    (4, st.tuples(st.just(Op.MOVE_COPY), _sources, st.integers(-1, 3), _moved_keys, _seldom)),
    (
        8,
        st.tuples(
            st.just(Op.MOVE_REPLAY), _sources, st.sampled_from([1] * 6 + [0, 2]), _moved_keys.filter(bool), _seldom
        ),
    ),
    (3, st.tuples(st.just(Op.MOVE_LEASES), _sources, st.dictionaries(_leases, st.sampled_from([0, 1_000])))),
    (2, st.tuples(st.just(Op.MOVE_NAMES), _sources, _moved_names, st.just(5), _moved_roles)),
    (1, st.tuples(st.just(Op.MOVE_END), _sources, st.sampled_from([0, 1, 1]))),
)
"""These are not among `actions`, as a move makes the store refuse most of those."""


def _move_command(model: Model, op: Op, source: str, *rest: Any) -> bytes:
    if op == Op.MOVE_LEASES:
        return commands.move_leases(source, *rest)
    if op == Op.MOVE_NAMES:
        return commands.move_names(source, *rest)
    revision = max(2, model.revision + rest[0])
    if op == Op.MOVE_END:
        return commands.move_end(source, revision)
    changes, is_odd = rest[1:]
    if op == Op.MOVE_COPY:
        keys = [(*change, 1, max(1, revision - is_odd - age), 1 + age) for *change, age in changes]
        return commands.move_copy(source, revision, keys, is_last=not is_odd)
    keys = []
    for key, value, lease, _age in changes:
        old = model.live.get(key)
        create, version = (min(old.create, revision), old.version + 1) if old and not is_odd else (revision, 1)
        keys.append((key, value if old or is_odd else value or b"", lease, create, revision, version))
    return commands.move_replay(source, revision, keys)


def _operation(action: Action) -> Any:
    op, *rest = action
    if op == Op.PUT:
        key, value, (lease, ttl_ms), attributes, want = rest
        return commands.op_put(key, value, lease=lease, ttl_ms=ttl_ms, attributes=attributes, want_previous=want)
    if op == Op.ADD:
        return commands.op_add(*rest)
    (key, end), last = rest
    if end is not None and end and end <= key:
        key, end = end, (key if key > end else None)
    if op == Op.DELETE:
        return commands.op_delete(key, end, want_previous=last)
    return commands.op_get(key, end, limit=last)


def _wide_operation(model: Model, action: Action) -> Any:
    op, *rest = action
    if op == Op.TXN_WIDE:
        compares, *branches = rest
        return commands.op_txn(
            [commands.compare(key, target, how, operand, end=end) for (key, end), target, how, operand in compares],
            *([_wide_operation(model, each) for each in branch] for branch in branches),
        )
    if op == Op.RANGE:
        place, age, limit, keys_only, count = rest
        revision = 0 if age is None else max(0, model.revision - age)
        return commands.op_range(*place, revision=revision, limit=limit, keys_only=keys_only, count=count)
    if op == Op.DELETE_RANGE:
        return commands.op_delete_range(*rest[:2], want_previous=rest[2])
    if op == Op.PUT_KEEPING:
        return commands.op_put_keeping(*rest[:2], lease=rest[2], want_previous=rest[3])
    return _operation(action)


def _operand(model: Model, key: bytes, target: Target, given: Any) -> Any:
    if target == Target.VALUE:
        return given
    version = model.live.get(key)
    numbers = (version.create, version.mod, version.version, version.lease) if version else (0, 0, 0, 0)
    order = (Target.CREATE, Target.MOD, Target.VERSION, Target.LEASE)
    return max(0, numbers[order.index(target)] + given)


def small_model() -> Model:
    """The model with the bounds of `small_bounds`."""
    return Model(keys_max=6, bytes_max=700, tick_removes=2, wide=(8, 1_200, 14), count_step=(2, 100))


def is_once(data: bytes) -> bool:
    """Whether a retry is answered from memory."""
    op, idempotency_key, *_rest = msgpack.unpackb(data)
    return idempotency_key is not None or op == Op.IN_TURN


class Sender:
    """Turns actions into commands for the model's current state, and remembers them for retries."""

    def __init__(self, model: Model) -> None:
        self.model = model
        self.sent: list[Command] = []

    def encode(self, action: Action, term: int) -> Command:
        op, *rest = action
        if op == _RETRY:
            again = [c for c in self.sent if c.valid and is_once(c.data)] or self.sent
            return again[-1 - rest[0] % len(again)] if again else Command(b"", valid=False)
        command = self._encode(op, rest, term)
        self.sent.append(command)
        return command

    def _encode(self, op: Any, rest: list[Any], term: int) -> Command:
        model = self.model
        if op == Op.GET:
            return Command(rest[0], valid=False)
        if op in (Op.MOVE_COPY, Op.MOVE_REPLAY, Op.MOVE_LEASES, Op.MOVE_NAMES, Op.MOVE_END):
            return Command(_move_command(model, op, *rest))
        if op in (Op.PUT, Op.ADD, Op.DELETE):
            operation, idempotency_key = rest
            said, *arguments = _operation(operation)
            return Command(msgpack.packb([said, idempotency_key, *arguments]))
        if op in (Op.LEASE_GRANT, Op.LEASE_REVOKE):
            *arguments, idempotency_key = rest
            return Command(msgpack.packb([int(op), idempotency_key, *arguments]))
        if op == Op.LEASE_KEEPALIVE:
            return Command(commands.lease_keepalive(*rest))
        if op in (Op.EXPIRE, Op.EXPIRE_PART):
            known = sorted(model.leases.items())
            lease, row = known[rest[0] % len(known)] if known else (7, Lease(1, 1, False))
            if op == Op.EXPIRE_PART:
                return Command(commands.expire_part(lease, row.expiry, rest[1]))
            return Command(commands.expire(lease, row.expiry + rest[1]))
        if op == Op.IN_TURN:
            name, step, operation = rest
            known = model.dedupe.get(name)
            turn = max(1, (known.turn if known else 0) + step)
            said, *arguments = _operation(operation)
            return Command(SEQUENCED_HEAD + msgpack.packb([said, b"%s;turn=%d" % (name, turn), *arguments]))
        if op == Op.TXN:
            compares, then, otherwise, idempotency_key = rest
            compares = [
                commands.compare(key, target, how, _operand(model, key, target, operand))
                for key, target, how, operand in compares
            ]
            parts = [_operation(o) for o in then], [_operation(o) for o in otherwise]
            return Command(commands.txn(compares, *parts, idempotency_key=idempotency_key))
        if op == Op.TXN_WIDE:
            said, *arguments = _wide_operation(model, rest[0])
            head = SEQUENCED_HEAD if b";turn=" in (rest[1] or b"") else b""
            return Command(head + msgpack.packb([said, rest[1], *arguments]))
        if op == Op.TXN_STRICT:
            (place, how, distance), inner, is_nested = rest
            deletions = [(event.key, event.revision) for event in model.events if event.new is None]
            deleted, revision = deletions[-1] if deletions else (b"a", model.revision)
            key, end = place or (deleted, None)
            compare = commands.compare(key, Target.MOD, how, max(0, revision + distance), end=end)
            _op, _compares, *branches = _wide_operation(model, inner)
            parts = [[compare], *branches]
            return Command(commands.txn(*([[], [commands.op_txn(*parts)]] if is_nested else parts), is_strict=True))
        if op in (Op.NAME_ADD, Op.NAME_REMOVE):
            name, (read, write, admin, metrics, backup), subject, digest, *end = rest
            rights = {"admin": admin, "metrics": metrics, "backup": backup, "subject": subject}
            if op == Op.NAME_REMOVE:
                return Command(commands.name_remove(name, read, write, **rights, token_id=digest[:4]))
            return Command(commands.name_add(name, read, write, **rights, digest=digest, now_s=5, expires_s=end[0]))
        if op == Op.NAME_ADD_EXCHANGED:
            name, digest, (issuer, person) = rest
            token = {"digest": digest, "now_s": 5, "expires_s": 9, "issuer": issuer, "person": person}
            return Command(commands.name_add_exchanged(name, **token))
        if isinstance(op, Op) and op.name.startswith(("USER_", "PASSWORD_", "ROLE_", "PERMISSION")):
            return Command(getattr(commands, op.name.lower())(*rest))
        if op == Op.TOKENS_REVOKE:
            return Command(commands.tokens_revoke(*rest[0]))
        if op == Op.NAME_LIMIT:
            return Command(commands.name_limit(*rest))
        if op == Op.QUOTA_SET:
            return Command(commands.quota_set(*rest[0]))
        if op in (Op.QUOTA_REMOVE, Op.QUOTA_COUNT):
            return Command(msgpack.packb([int(op), None, *rest]))
        if op == Op.ADVERTISE:
            return Command(commands.advertise(*rest))
        if op == Op.SKIP_REVISIONS:
            return Command(commands.skip_revisions(rest[0]))
        if op == Op.COMPACT:
            return Command(commands.compact(max(0, model.revision - rest[0])))
        if op == _EXACT:
            kept = sum(event.history_bytes() for event in model.after(model.revision - rest[0]))
            return Command(commands.settings({"history_bytes": max(0, kept + rest[1])}))
        if op == Op.SETTINGS:
            return Command(commands.settings(rest[0]))
        if op == Op.REPORT:
            return Command(commands.report(rest[0], [1], low_space=rest[1], gone=rest[2]))
        if op == Op.CHECK:
            return Command(commands.check(rest[0], 1_024, (1, 2)))
        if op == Op.TICK:
            return Command(commands.tick(term + rest[0], rest[1] or model.settings["tick_ms"]))
        if op == Op.TIME:
            revision = max(0, model.revision - rest[1])
            return Command(commands.time(max(0, revision - rest[0]), revision, rest[2]))
        if op in (Op.FORMAT_5, Op.FORMAT_6, Op.FORMAT_7, Op.FORMAT_8, Op.FORMAT_9, Op.FORMAT_10):
            return Command(raise_format(format_of(op)))
        if op == Op.GENESIS:
            return Command(genesis())
        if op == Op.SEAL:
            return Command(msgpack.packb([int(op), rest[0], NEXT_HISTORY]))
        raise AssertionError(op)


def long_lists(of: st.SearchStrategy[Any], most: int = 60) -> st.SearchStrategy[list[Any]]:
    """Draw mostly long lists; by itself, Hypothesis draws about five elements. Short lists are there for
    shrinking.
    """
    return st.one_of(st.lists(of, min_size=most // 2, max_size=most), st.lists(of, max_size=10))


def compare_and_set(key: bytes, revision: int, value: bytes, *, gets: bool = True) -> bytes:
    unchanged = commands.compare(key, commands.Target.MOD, commands.Operator.EQUAL, revision)
    return commands.txn([unchanged], [commands.op_put(key, value)], [commands.op_get(key)] * gets)


compare_and_sets = st.builds(compare_and_set, st.just(b"a"), st.integers(0, 4), st.just(b"new"), gets=st.booleans())

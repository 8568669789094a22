"""Makes random requests for etcd's JSON gateway, on so few keys and leases that they meet often.

It leaves out what docs/use/etcd.md lists as different.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from tests.etcd.gateway import text

KEYS = [text(key) for key in (b"a", b"a\0", b"ab", b"b", b"c", b"\xff")]
EDGE = text(b"\0")
"""As the start or the end of a range, it means the first or the last key."""
VALUES = [text(value) for value in (b"", b"1", b"2", b"\xff\0")]
LEASES = [77, 78]


class Requests:
    """Set `newest` to the store's revision before each `draw`."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._choice = self._random.choice
        self.newest = 1

    def draw(self) -> tuple[str, Any]:
        """Return a path and a body."""
        calls: list[tuple[str, Callable[[], Any], float]] = [
            ("kv/range", self._range, 4),
            ("kv/put", self._put, 4),
            ("kv/deleterange", self._delete, 1),
            ("kv/txn", self._txn, 6),
            ("kv/compaction", lambda: {"revision": self._revision()}, 0.1),
            ("lease/grant", lambda: {"ID": self._choice(LEASES), "TTL": 100_000}, 0.6),
            ("lease/revoke", lambda: {"ID": self._choice(LEASES)}, 0.2),
            ("lease/timetolive", lambda: {"ID": self._choice(LEASES), "keys": True}, 0.3),
            ("lease/leases", dict, 0.1),
        ]
        ((path, make, _weight),) = self._random.choices(calls, [weight for _path, _make, weight in calls])
        return f"/v3/{path}", make()

    def _revision(self) -> int:
        """Return a recent revision, or rarely an old or a future one."""
        return max(1, self.newest - self._choice([-1, 0, 0, 1, 1, 2, 3, 5, 8, 13, 100]))

    def _some(self, chance: float = 0.2, **options: Any) -> dict[str, Any]:
        return {name: value for name, value in options.items() if self._random.random() < chance}

    def _span(self) -> dict[str, Any]:
        if self._random.random() < 0.5:
            return {"key": self._choice(KEYS)}
        return {"key": self._choice([EDGE, *KEYS]), "range_end": self._choice([EDGE, EDGE, *KEYS])}

    def _range(self) -> dict[str, Any]:
        filters = {
            f"{edge}_{kind}_revision": self._revision() for edge in ("min", "max") for kind in ("mod", "create")
        }
        request = {
            **self._span(),
            **self._some(0.1, **filters, count_only=True, serializable=True),
            **self._some(0.3, limit=self._random.randrange(4), keys_only=True, revision=self._revision()),
            **self._some(0.3, sort_order=self._choice(["ASCEND", "DESCEND"])),
            **self._some(0.3, sort_target=self._choice(["KEY", "VERSION", "CREATE", "MOD", "VALUE"])),
        }
        if "sort_target" in request and "limit" in request:
            request.setdefault("sort_order", "ASCEND")
        return request

    def _put(self) -> dict[str, Any]:
        request = {"key": self._choice(KEYS), **self._some(0.1, ignore_value=True, ignore_lease=True)}
        return {
            **request,
            **self._some(0.3, prev_kv=True),
            **self._some(0.1 if "ignore_value" in request else 0.9, value=self._choice(VALUES)),
            **self._some(lease=self._choice(LEASES)),
        }

    def _delete(self) -> dict[str, Any]:
        return {**self._span(), **self._some(0.3, prev_kv=True)}

    def _delete_in_txn(self) -> dict[str, Any]:
        """Name the end: etcd 3.4 overlooks a put into a deleted range that runs to the last key, and may crash."""
        request = self._delete()
        return {**request, "range_end": text(b"\xff\xff")} if request.get("range_end") == EDGE else request

    def _compare(self) -> dict[str, Any]:
        target, field, operand = self._choice(
            [
                ("VERSION", "version", self._random.randrange(4)),
                ("CREATE", "create_revision", self._choice([0, self._revision()])),
                ("MOD", "mod_revision", self._choice([0, self._revision()])),
                ("VALUE", "value", self._choice(VALUES)),
                ("LEASE", "lease", self._choice([0, *LEASES])),
            ]
        )
        result = self._choice(["EQUAL", "GREATER", "LESS", "NOT_EQUAL"])
        return {**self._span(), "target": target, "result": result, field: operand}

    def _txn(self, depth: int = 0) -> dict[str, Any]:
        kinds: list[tuple[str, Callable[[], Any]]] = [
            ("request_put", self._put),
            ("request_put", self._put),
            ("request_range", self._range),
            ("request_range", self._range),
            ("request_delete_range", self._delete_in_txn),
        ]
        if depth < 2:
            kinds.append(("request_txn", lambda: self._txn(depth + 1)))

        def branch(size_max: int) -> list[Any]:
            return [{name: make()} for name, make in self._random.choices(kinds, k=self._random.randint(0, size_max))]

        compares = [self._compare() for _ in range(self._random.randrange(3))]
        return {"compare": compares, "success": branch(3), "failure": branch(2)}

"""Finds the watched ranges that contain a key, even among many.

    ranges = Ranges()
    ranges.add((b"jobs/", b"jobs0"))            # all keys that begin with jobs/
    ranges.of(b"jobs/7")                        # [(b"jobs/", b"jobs0")]

Single keys are in a set. All other ranges, however they overlap, are in an interval tree: adding one, removing one
and finding one take a logarithmic number of steps. The tree is a treap, balanced by hashes that clients cannot
predict.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.limits import LONG_KEY_BYTES_MAX

__all__ = ["KeyRange", "Ranges"]

KeyRange = tuple[bytes, bytes | None]
"""Keys with start <= key < end; an end of None means no upper bound."""

_ABOVE_ALL_KEYS: Final = b"\xff" * (LONG_KEY_BYTES_MAX + 1)


class _Node:
    __slots__ = ("end", "end_max", "left", "order", "priority", "right", "start", "wanted")

    def __init__(self, wanted: KeyRange) -> None:
        start, end = self.wanted = wanted
        self.start = start
        self.end = _ABOVE_ALL_KEYS if end is None else end
        self.end_max = self.end
        """The highest end in this subtree."""
        self.order = start, self.end, end is None
        self.priority = hash(self.order)
        self.left: _Node | None = None
        self.right: _Node | None = None

    def update_end_max(self) -> _Node:
        """Recompute `end_max` after a child has changed."""
        end = self.end
        left = self.left
        right = self.right
        if left is not None and left.end_max > end:
            end = left.end_max
        self.end_max = right.end_max if right is not None and right.end_max > end else end
        return self


class Ranges:
    """A set of key ranges."""

    def __init__(self) -> None:
        self._keys: dict[bytes, KeyRange] = {}
        self._root: _Node | None = None

    def add(self, wanted: KeyRange) -> None:
        """Add a range that is not in the set."""
        start, end = wanted
        if end == start + b"\0":
            self._keys[start] = wanted
        else:
            self._root = _insert(self._root, _Node(wanted))

    def remove(self, wanted: KeyRange) -> None:
        """Remove a range that is in the set."""
        start, end = wanted
        if end == start + b"\0":
            del self._keys[start]
        else:
            self._root = _delete(self._root, _Node(wanted))

    def of(self, key: bytes) -> list[KeyRange]:
        """Return the ranges that contain `key`, in an order that does not depend on the shape of the tree."""
        found = [self._keys[key]] if key in self._keys else []
        _collect(self._root, key, found)
        return found


def _collect(node: _Node | None, key: bytes, matches: list[KeyRange]) -> None:
    """Append to `matches` the ranges in an interval tree that contain `key`.

    Nodes are sorted by the start of their range, and `end_max` is the highest end in a node's subtree.
    """
    while node is not None and key < node.end_max:
        if key < node.start:
            # This range and all ranges to its right start after `key`.
            node = node.left
            continue
        if node.left is not None and key < node.left.end_max:
            _collect(node.left, key, matches)
        if key < node.end:
            matches.append(node.wanted)
        node = node.right


def _insert(node: _Node | None, new: _Node) -> _Node:
    """Insert `new` into a treap, and return its root. A treap is sorted by `order`, and is a heap by `priority`."""
    if node is None:
        return new
    if new.order < node.order:
        node.left = _insert(node.left, new)
        if node.left.priority > node.priority:
            return _rotate_right(node, node.left)
    else:
        node.right = _insert(node.right, new)
        if node.right.priority > node.priority:
            return _rotate_left(node, node.right)
    return node.update_end_max()


def _rotate_right(parent: _Node, left_child: _Node) -> _Node:
    parent.left = left_child.right
    left_child.right = parent.update_end_max()
    return left_child.update_end_max()


def _rotate_left(parent: _Node, right_child: _Node) -> _Node:
    parent.right = right_child.left
    right_child.left = parent.update_end_max()
    return right_child.update_end_max()


def _delete(node: _Node | None, old: _Node) -> _Node | None:
    assert node is not None, "only a range in the set is removed"
    if old.order == node.order:
        return _join(node.left, node.right)
    if old.order < node.order:
        node.left = _delete(node.left, old)
    else:
        node.right = _delete(node.right, old)
    return node.update_end_max()


def _join(low: _Node | None, high: _Node | None) -> _Node | None:
    """Join two trees, of which `low` has all the lower ranges."""
    if low is None or high is None:
        return low or high
    if low.priority > high.priority:
        low.right = _join(low.right, high)
        return low.update_end_max()
    high.left = _join(low, high.left)
    return high.update_end_max()

"""One writer that knows every acknowledged value, and compares the answers of nodes with them."""

from __future__ import annotations

import random
import uuid
from contextlib import suppress

import msgpack

from raftkv_testing.deployment import Answer, Deployment, wait_for

__all__ = ["Model", "ask"]

KEYS = [f"key/{number:03}" for number in range(120)]
VALUE_BYTES = (8, 40, 40, 200, 200, 900, 5000)
LARGE_VALUE = b"large" * 200_000


def ask(node: Deployment, method: str, path: str, body: bytes | None = None, headers=None) -> Answer | None:
    """Return None if the node is down, or says that it cannot answer."""
    with suppress(OSError):
        answer = node.request(method, path, body, headers, timeout_s=10)
        if answer.status not in (503, 504):
            return answer
    return None


class Model:
    """Its methods raise AssertionError for a wrong answer."""

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._rows: dict[str, tuple[bytes, int]] = {}
        """The value and revision of each key."""

    def write(self, nodes: list[Deployment], dice: random.Random, count: int = len(KEYS)) -> None:
        """Each write names the revision that it replaces, so that every member reads the row when it applies it."""
        for key in dice.sample(KEYS, count):
            node, value, deletes = dice.choice(nodes), dice.randbytes(dice.choice(VALUE_BYTES)), dice.random() < 0.1
            old = self._rows.pop(key, None)
            condition = {"If-Match": f'"{old[1]}"'} if old else {"If-None-Match": "*"}
            if old and deletes:
                self._send(node, "DELETE", key, None, condition, 204)
            else:
                self._rows[key] = value, _revision(self._send(node, "PUT", key, value, condition, 204))

    def fill_segment(self, node: Deployment) -> None:
        """Writes whose condition fails grow only the log."""
        for _ in range(17):
            self._send(node, "PUT", "absent", LARGE_VALUE, {"If-Match": "*"}, 412)

    def _send(self, node: Deployment, method: str, key: str, body: bytes | None, condition, status: int) -> Answer:
        headers = {**condition, "Idempotency-Key": uuid.uuid4().hex}
        path = f"/v1/kv/{key}?timeout_s=2"
        answer = wait_for(lambda: ask(node, method, path, body, headers), f"{method} {key}", self._patience_s)
        assert answer.status == status, f"{node.node_id} answers {method} {key} with {answer}"
        return answer

    def hidden_from_list(self, node: Deployment) -> set[str] | None:
        """Return the keys that the node's list lacks; None without an answer."""
        answer = ask(node, "GET", "/v1/kv?limit=1000&timeout_s=1", headers={"Accept": "application/msgpack"})
        if answer is None:
            return None
        assert answer.status == 200, f"{node.node_id} answers a list with {answer}"
        hidden = set(self._rows)
        for row in msgpack.unpackb(answer.body)["rows"]:
            key = row["key"].decode(errors="replace")
            assert (row["value"], row["mod_revision"]) == self._rows.get(key), f"{node.node_id} lists a wrong {key}"
            hidden.discard(key)
        return hidden

    def hidden_from_gets(self, node: Deployment) -> set[str]:
        """Get each key, as long as the node answers. Returns those that it does not find."""
        hidden = set()
        for key in KEYS:
            answer = ask(node, "GET", f"/v1/kv/{key}?timeout_s=1")
            if answer is None:
                break
            if answer.status == 404:
                hidden.add(key)
                continue
            assert answer.status == 200, f"{node.node_id} answers a get with {answer}"
            assert (answer.body, _revision(answer)) == self._rows.get(key), f"{node.node_id} serves a wrong {key}"
        return hidden & self._rows.keys()


def _revision(answer: Answer) -> int:
    return int(answer.headers["etag"].strip('"'))

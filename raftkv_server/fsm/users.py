"""The names of callers, with their rights and the SHA-256 of their tokens.

All names are one row of `meta`, which the node also sends to its workers. Ordinary keys would let clients of older
members write them, and a new table would break released storage engines. The row is part of the second digest.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgpack

from raftkv_core.commands.principal import encode_principal
from raftkv_core.commands.records import check_head, encode_attributes, row_hash
from raftkv_core.commands.rules import TOKEN_ID_BYTES, Rules
from raftkv_core.limits import FORMAT, VALUE_BYTES_MAX
from raftkv_core.values import WRITER, Status
from raftkv_server.fsm.storage.buffer import Refusal, WriteBuffer
from raftkv_server.fsm.storage.meta import NAMES_KEY, State

__all__ = ["Author", "Name", "Names", "decode_names"]

NAMES_BYTES_MAX: Final = VALUE_BYTES_MAX
"""Room for about 8,000 names with a token and three rules each."""
RULES_MAX: Final = 256
"""Limit on the rules of a name, which apply may have to compare with the keys of a lease."""
SCOPE_BYTES_MAX: Final = 66
"""Length of the longest `Author.scope`."""

_MASK: Final = (1 << 64) - 1


class Name(NamedTuple):
    epoch: int
    """The number of the change that created the name, or last took something from it: see `authors`."""
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    admin: bool = False
    metrics: bool = False
    subject: str = ""
    tokens: tuple[tuple[bytes, int], ...] = ()
    """SHA-256 and date of each token, oldest first."""


class Author:
    """The details that apply needs about the name that sent a command."""

    __slots__ = ("encoded", "is_admin", "name", "scope", "tag", "writable")

    def __init__(self, name: str, known: Name) -> None:
        self.name = name
        self.encoded = encode_principal(name, known.epoch)
        self.is_admin = known.admin
        self.writable = Rules(known.write)
        self.scope = b"\x00%s\x00" % name.encode()
        """Precedes its idempotency keys."""
        self.tag = encode_attributes({WRITER: name})
        """Precedes the value in the record of a plain put."""


def decode_names(row: bytes) -> tuple[int, dict[str, Name]]:
    """Return the number of changes so far, and the names. b"" stands for a store that never had one."""
    if not row:
        return 0, {}
    check_head("list of names", row)
    number, names = msgpack.unpackb(row[2:], use_list=False)
    return number, {name: Name(*fields) for name, fields in names}


class Names:
    """The names of one store."""

    def __init__(self, buffer: WriteBuffer, state: State) -> None:
        self._buffer = buffer
        self._state = state
        self.row = buffer.get("meta", NAMES_KEY) or b""
        self.number, self._names = decode_names(self.row)
        authors = (Author(name, known) for name, known in self._names.items())
        self.authors = {author.encoded: author for author in authors}
        """The current authors, by their encoded form."""

    def add(  # noqa: PLR0917 - in the order of the encoding
        self,
        name: str,
        read: Sequence[str],
        write: Sequence[str],
        admin: bool,
        metrics: bool,
        subject: str,
        digest: bytes,
        created_s: int,
    ) -> int:
        """Create a name, or add to it. A subject replaces the one that it had. Returns the number of the change."""
        old = self._names.get(name) or Name(self.number + 1)
        for other, known in self._names.items():
            if subject and known.subject == subject and other != name:
                raise Refusal(Status.INVALID, f"the subject {subject!r} leads to {other}; remove it there first")
        is_new_token = digest and digest not in dict(old.tokens)
        new = Name(
            self.number + 1 if subject and old.subject not in ("", subject) else old.epoch,
            tuple(sorted({*old.read, *read})),
            tuple(sorted({*old.write, *write})),
            old.admin or admin,
            old.metrics or metrics,
            subject or old.subject,
            (*old.tokens, (digest, created_s)) if is_new_token else old.tokens,
        )
        if len(new.read) + len(new.write) > RULES_MAX:
            raise Refusal(Status.TOO_LARGE, f"a name has at most {RULES_MAX} rules; use prefixes, such as 'app/*'")
        return self._set(name, new, grows=True)

    def remove(  # noqa: PLR0917 - in the order of the encoding
        self,
        name: str,
        read: Sequence[str],
        write: Sequence[str],
        admin: bool,
        metrics: bool,
        subject: bool,
        token_id: bytes,
    ) -> int:
        """Take something from a name, or remove the name if nothing is given. Returns the number of the change.

        Removing something that the name does not have is refused, so that a typing error cannot pass for a withdrawn
        right.
        """
        old = self._names.get(name)
        if old is None:
            raise Refusal(Status.NO_SUCH_NAME, f"there is no name {name}; `raftkv token list` shows the names")
        if not (read or write or admin or metrics or subject or token_id):
            return self._set(name, None)
        tokens = tuple(token for token in old.tokens if token[0][:TOKEN_ID_BYTES] != token_id)
        missing = [f"read rule {rule!r}" for rule in read if rule not in old.read]
        missing += [f"write rule {rule!r}" for rule in write if rule not in old.write]
        missing += ["right admin"] * (admin and not old.admin) + ["right metrics"] * (metrics and not old.metrics)
        missing += ["subject"] * (subject and not old.subject)
        missing += [f"token {token_id.hex()}"] * (bool(token_id) and tokens == old.tokens)
        if missing:
            raise Refusal(Status.NOT_GRANTED, f"{name} has no {missing[0]}; `raftkv token list` shows what it has")
        new = Name(
            self.number + 1,
            tuple(sorted({*old.read} - {*read})),
            tuple(sorted({*old.write} - {*write})),
            old.admin and not admin,
            old.metrics and not metrics,
            "" if subject else old.subject,
            tokens,
        )
        return self._set(name, new)

    def _set(self, name: str, new: Name | None, *, grows: bool = False) -> int:
        names = {other: known for other, known in {**self._names, name: new}.items() if known is not None}
        row: bytes = bytes((FORMAT, 0)) + msgpack.packb([self.number + 1, sorted(names.items())])
        if grows and len(row) > NAMES_BYTES_MAX:
            raise Refusal(
                Status.TOO_LARGE, f"names, rules and tokens would take over {NAMES_BYTES_MAX} bytes; remove some"
            )
        digest = self._state.local_digest + row_hash(NAMES_KEY, row)
        self._state.local_digest = (digest - (row_hash(NAMES_KEY, self.row) if self.row else 0)) & _MASK
        self._buffer.put("meta", NAMES_KEY, row)
        if name in self._names:
            del self.authors[encode_principal(name, self._names[name].epoch)]
        if new is not None:
            self.authors[encode_principal(name, new.epoch)] = Author(name, new)
        self.row, self.number, self._names = row, self.number + 1, names
        return self.number

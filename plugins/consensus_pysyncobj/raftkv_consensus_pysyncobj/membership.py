"""Track the members: from the newest membership entry in the log, else from the state saved in the store."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

import msgspec

from raftkv_core.interfaces.consensus import Entry, EntryKind, Position

__all__ = ["Membership", "decode_members", "encode_members"]

_decoder = msgspec.msgpack.Decoder(dict[str, tuple[str, str]])
_NONE: Final[Mapping[str, str]] = MappingProxyType({})


def encode_members(members: Mapping[str, str], directories: Mapping[str, str] = _NONE) -> bytes:
    """Encode addresses and data directory ids by node id, for an entry of kind CONFIG and for the engine's state in
    the store. The same members give the same bytes. An unknown directory id is never checked."""
    return msgspec.msgpack.encode({each: (members[each], directories.get(each, "")) for each in sorted(members)})


def decode_members(data: bytes) -> tuple[dict[str, str], dict[str, str]]:
    """Return addresses, and data directory ids as far as they are known, both by node id."""
    found = _decoder.decode(data) if data else {}
    addresses = {node_id: address for node_id, (address, _directory) in found.items()}
    return addresses, {node_id: directory for node_id, (_address, directory) in found.items() if directory}


class _Config(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index
    members: dict[str, str]
    directories: dict[str, str]


class Membership:
    """The current cluster membership, and the earlier ones that a log truncation could restore.

    As in Raft, a change takes effect once it is appended.
    """

    def __init__(self) -> None:
        self._configs: list[_Config] = []

    @property
    def index(self) -> int:
        """Index of the newest membership entry; 0 if there is none."""
        return self._configs[-1].index if self._configs else 0

    @property
    def latest(self) -> dict[str, str]:
        """Addresses of the members by node id."""
        return self._configs[-1].members if self._configs else {}

    @property
    def committed(self) -> dict[str, str]:
        """The members' addresses by node id, excluding membership changes that could still be undone.

        Unlike in `latest`, a change counts only once this node has applied it. The initial membership counts once
        it is appended.
        """
        return self._configs[0].members if self._configs else {}

    @property
    def directories(self) -> dict[str, str]:
        """Data directory ids of the members.

        A node with a member's node id but a different directory id has lost its disk, and with it the votes and
        acknowledgements that it had given.
        """
        return self._configs[-1].directories if self._configs else {}

    def reset(self, at: Position, stored: bytes) -> None:
        """Initialize the membership from the store, without the changes in the log."""
        self._configs = [_Config(at.index, *decode_members(stored))] if stored else []

    def observe(self, entry: Entry) -> bool:
        """Adopt the members in a log entry if it is a new membership change, and return whether it was."""
        if entry.kind != EntryKind.CONFIG or entry.index <= self.index:
            return False
        self._configs.append(_Config(entry.index, *decode_members(entry.data)))
        return True

    def truncate(self, index: int) -> bool:
        """Forget entries from `index` on, which were truncated; return whether that undid a change."""
        known = self._configs
        self._configs = [config for config in self._configs if config.index < index]
        return len(self._configs) < len(known)

    def applied(self, index: int) -> None:
        """Discard superseded memberships, since applied entries up to `index` can no longer be truncated."""
        while len(self._configs) > 1 and self._configs[1].index <= index:
            del self._configs[0]

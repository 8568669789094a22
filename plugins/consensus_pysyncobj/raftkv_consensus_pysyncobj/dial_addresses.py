"""Decide at which addresses members are dialled, and whether this node runs at its expected address.

A member's *listed* address is the one in `cluster.members`, or else the stored one. A clone of its data directory
would advertise a different address, so an advertised address is trusted only until the member has been reached once.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from raftkv_consensus_pysyncobj.membership import Membership
from raftkv_core.addresses import Address
from raftkv_core.interfaces.consensus import ConsensusContext, Finding

__all__ = ["DialAddresses", "Meeting", "is_dialable"]


class Meeting(NamedTuple):
    """The address at which a member was last reached. Valid only while its listed address is unchanged."""

    listed: str
    address: str


class DialAddresses:
    """Chooses where to dial each peer, from the configuration, the membership and past connections."""

    def __init__(self, context: ConsensusContext, membership: Membership) -> None:
        self._context = context
        self._membership = membership
        self._me = context.identity.node_id
        self.configured = {member.node_id: member.address for member in context.members}
        self.meetings: dict[str, Meeting] = {}
        """By node id. They are saved with the marks."""
        self.unverified_address = ""
        """This node's listed address, while it is unconfirmed that the node runs there.

        It dials no peer meanwhile.
        """

    def listed(self, node_id: str) -> str:
        """Return a member's configured or stored address; "" for a non-member."""
        members = self._membership.latest
        if members and node_id not in members:
            return ""
        if node_id == self._me and not self._context.lists_itself:
            return members.get(node_id, "")
        return self.configured.get(node_id) or members.get(node_id, "")

    def candidates(self, node_id: str, advertised: str | None) -> list[str]:
        """Return the addresses at which to dial `node_id`, in order.

        First comes the address from the configuration or the membership. Then comes the address at which the peer was
        last reached, or the one that it `advertised`. A membership address that the configuration overrides
        is never included: if this node is a clone, the original cluster runs at that address.
        """
        stored = self._membership.latest.get(node_id)
        listed = self.configured.get(node_id, stored)
        unlisted = advertised
        meeting = self.meetings.get(node_id)
        if stored is not None and meeting:  # once a member was reached, what it advertises is no longer trusted
            unlisted = meeting.address if meeting.listed == listed else None
        if unlisted == stored:
            unlisted = None

        found = list(dict.fromkeys(address for address in (listed, unlisted) if address is not None))
        return [address for address in found if is_dialable(address)] or found

    def record_meeting(self, node_id: str, address: str) -> None:
        if node_id in self._membership.latest:
            self.meetings[node_id] = Meeting(self.listed(node_id), address)

    def check_own_address(self) -> None:
        """Stop this node from dialling peers if it advertises a new address that is not its listed address.

        The listed address is the one in `cluster.members`, or else in the stored membership.

        Peers that have never reached the member would trust the advertised address.
        """
        listed = self.listed(self._me)
        advertised = self._context.advertise
        was_confirmed = self.meetings.get(self._me) == (listed, advertised)
        if advertised != listed and not was_confirmed and is_dialable(advertised):
            self.unverified_address = listed

    def confirm_own_address(self) -> None:
        """Record that a connection to this member has reached this process, which confirms its address."""
        self.unverified_address = ""
        self.record_meeting(self._me, self._context.advertise)

    def wrong_address(self) -> Finding:
        advertised = self._context.advertise
        return Finding(
            "wrong_address",
            "critical",
            f"this node runs at {advertised} on the data of the member at {self.unverified_address}, so it does not "
            "connect to peers",
            f'Stop it if it is a clone, or give it its own volume. If the member has moved, set "{self._me}" = '
            f'"{advertised}" in cluster.members of every node, beside the other members, and restart them',
        )

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if this node, or a peer that it reached, runs at another address than its listed one."""
        if self.unverified_address:
            yield self.wrong_address()
        for node_id, (listed, address) in self.meetings.items():
            if node_id != self._me and address != listed == self.listed(node_id):
                yield Finding(
                    "unlisted_address",
                    "warning",
                    f"reached {node_id} at {address}, but the member list has it at {listed}",
                    f'If the member has moved, set "{node_id}" = "{address}" in cluster.members of every node, '
                    "beside the other members, and restart them one by one. Otherwise stop that copy",
                )


@lru_cache
def is_dialable(address: str) -> bool:
    """False for a wildcard address, which a node sends if it listens everywhere and no `raft_advertise` is set, and
    for any invalid text that a peer sends."""
    try:
        return not Address.parse(address).is_wildcard
    except ValueError:
        return False

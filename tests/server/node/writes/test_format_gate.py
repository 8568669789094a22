"""Requests that only newer releases know wait until every member runs such a release."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core.commands.principal import encode_principal, principal_head
from raftkv_core.commands.sequence_numbers import SEQUENCED_HEAD
from raftkv_core.errors import Refused, Unavailable
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.writes.format_gate import can_raise_format, check_format


def test_format_upgrade_error_lists_the_blocking_members(tmp_path: Any, tape: Any) -> None:
    """The error names members on an older release first, then silent ones. Removed members do not count."""
    members = ["a", "b", "c"]
    machine = StateMachine(MemoryStorage(tmp_path, None))
    check = partial(check_format, machine, lambda: members)

    def apply(*said: bytes) -> None:
        machine.apply(tape.index, [tape.entry(*said)])

    machine.apply(0, [tape.genesis()])
    check(2)
    with pytest.raises(Unavailable, match="does not know the cluster's members yet"):  # they may be of any release
        check_format(machine, list, 3)
    apply(commands.report("a", [1, 3], low_space=False), commands.report("b", [1], low_space=False))
    with pytest.raises(Refused, match="b is running an older release") as refused:
        check(3)
    assert refused.value.code == "upgrade_first"
    apply(commands.report("b", [1, 3], low_space=False))
    with pytest.raises(Unavailable, match="c is not known to support this request"):
        check(3)
    members.remove("c")
    check(3)
    apply(commands.lease_grant(7, 1_000))
    members.append("c")
    check(3)
    assert machine.state.format_version == 3


def test_upgrade_to_format_5_requires_support_from_every_member(machine: StateMachine, tape: Any) -> None:
    """The format can be raised once all members report it, and only once. The reports alone raise nothing."""
    can_raise = partial(can_raise_format, machine, lambda: ["a", "b"], 5)
    for node_id, formats, expected in (("a", [1, 3, 4, 5], False), ("b", [1, 3, 4], False), ("b", [1, 4, 5], True)):
        machine.apply(tape.index, [tape.entry(commands.report(node_id, formats, low_space=False))])
        assert (can_raise(), machine.state.format_version) == (expected, 2)
    machine.apply(tape.index, [tape.entry(commands.format_5())])
    assert (can_raise(), machine.state.format_version) == (False, 5)


def test_format_6_requires_finish_upgrade(machine: StateMachine, tape: Any) -> None:
    """Although all members read it, only the command that finishes the upgrade passes."""
    check = partial(check_format, machine, lambda: ["a"], 6)
    machine.apply(tape.index, [tape.entry(commands.report("a", [1, 3, 4, 5], low_space=False))])
    with pytest.raises(Refused, match="a is running an older release"):
        check(is_finishing=True)
    machine.apply(tape.index, [tape.entry(commands.report("a", [1, 3, 4, 5, 6], low_space=False))])
    with pytest.raises(Refused, match="run `raftkv finish-upgrade`"):
        check()
    check(is_finishing=True)
    machine.apply(tape.index, [tape.entry(commands.format_6())])
    check()
    assert machine.state.format_version == 6


@pytest.mark.parametrize(
    ("head", "format_version"),
    [
        (b"", 2),
        (SEQUENCED_HEAD, 3),
        (principal_head(encode_principal("red", 1)), 4),
        (principal_head(encode_principal("red", 1)) + SEQUENCED_HEAD, 4),
    ],
)
def test_entry_format_version_accounts_for_commands_inside_user_or_sequence_wrappers(
    tape: Any, head: bytes, format_version: int
) -> None:
    """Otherwise an older member would accept the entry and skip the command."""
    put, advertise = commands.put(b"a", b"1"), commands.advertise("a", "etcd", [])
    assert tape.entry(head + put).data[0] == format_version
    assert tape.entry(put, head + commands.format_5()).data[0] == 5
    assert tape.entry(advertise, head + commands.format_5(), put).data[0] == 5

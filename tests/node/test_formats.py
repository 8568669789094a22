"""Requests that only newer releases know wait until every member runs such a release."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from raftkv_core.builtin.memory import MemoryStorage
from raftkv_core.errors import Refused, Unavailable
from raftkv_core.machine import commands
from raftkv_core.machine.state import StateMachine
from raftkv_core.node.formats import check_format


def test_a_new_request_names_who_is_in_the_way(tmp_path: Any, tape: Any) -> None:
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
    assert machine.state.form == 3

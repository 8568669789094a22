"""Seeded plans for `formation.py`: how a cluster forms, which nodes fail meanwhile, and what the operator changes.

    python -m tests.robustness.formation_plans 17      # prints the plan of seed 17

A seed fixes the plan but not the timing, because the nodes are real processes.
"""

from __future__ import annotations

import random
import sys
from pprint import pprint
from typing import Literal, NamedTuple, get_args

__all__ = ["ALL_NODES", "NOWHERE", "PERMANENT_EFFECTS", "Fault", "Incident", "NodePlan", "Plan", "make_plan"]

NOWHERE = "nowhere"
"""In `join_addr`: an address at which no machine runs."""
ALL_NODES = "store.test"
"""In `join_addr`: a DNS name for all machines."""

Mode = Literal["join_addr", "members", "auto_join"]
Phase = Literal["asking", "learner", "member"]
Victim = Literal["joiner", "leader", "asked member"]
Effect = Literal[
    "restart", "pause", "isolate", "cut from joiner", "crash for good", "silent for good", "empty disk", "new node"
]
Change = Literal["none", "remove and add", "replace", "remove during a join", "remove leader"]
PERMANENT_EFFECTS = ("crash for good", "silent for good", "empty disk", "new node")
"""The effects after which the victim's data never returns."""


class NodePlan(NamedTuple):
    machine: str
    join_addr: tuple[str, ...]
    """Machines, `NOWHERE` or `ALL_NODES`; empty for a node that founds the cluster."""
    is_observer: bool
    is_late: bool
    """Whether the node starts only once the others have formed a cluster and filled its store."""
    delay_s: float


class Fault(NamedTuple):
    victim: Victim
    effect: Effect


class Incident(NamedTuple):
    """Faults that strike together when the node on the machine `joiner` reaches `phase`."""

    joiner: str
    phase: Phase
    faults: tuple[Fault, ...]
    duration_s: float


class Plan(NamedTuple):
    mode: Mode
    has_tls: bool
    store_megabytes: int
    nodes: tuple[NodePlan, ...]
    incident: Incident
    change: Change


def make_plan(seed: int, *, has_observers: bool) -> Plan:
    """Return the plan of a seed. `has_observers` says whether the engine supports them."""
    dice = random.Random(seed)
    mode: Mode = dice.choice(["join_addr", "join_addr", "members", "auto_join"])
    founder_count = 3 if mode == "members" else 1
    early_count = max(founder_count, dice.choice([1, 2, 3, 3, 3]))
    machines = [f"node{number + 1}" for number in range(early_count + dice.choice([1, 1, 2]))]
    starts_all_at_once = dice.random() < 0.2

    nodes = []
    for index, machine in enumerate(machines):
        is_founder = index < founder_count and mode != "auto_join"
        wants_to_observe = index >= early_count and dice.random() < 0.3
        nodes.append(
            NodePlan(
                machine,
                join_addr=() if is_founder else _draw_join_addr(dice, machine, machines, mode),
                is_observer=wants_to_observe and has_observers,
                is_late=index >= early_count and not starts_all_at_once,
                delay_s=dice.choice([0, 0, 0.3, 1, 4]),
            )
        )

    return Plan(
        mode,
        has_tls=dice.random() < 0.35,
        store_megabytes=dice.choice([0, 30, 30]),
        nodes=tuple(nodes),
        incident=_draw_incident(dice, joiner=machines[early_count]),
        change=dice.choice(["none", *get_args(Change)]),
    )


def _draw_join_addr(dice: random.Random, machine: str, machines: list[str], mode: Mode) -> tuple[str, ...]:
    others = [each for each in machines if each != machine]
    shapes = [
        machines,
        [machine, *others],
        [NOWHERE, *others],
        others[::-1],
        dice.sample([*machines, NOWHERE], len(machines) + 1),
        [ALL_NODES],
    ]
    if mode != "auto_join":
        shapes += [machines[:1], [machines[0], machine]]
    return tuple(dice.choice(shapes))


def _draw_incident(dice: random.Random, joiner: str) -> Incident:
    """Draw faults for one or two victims. At most one is permanent, so that three voters keep a majority."""
    first_victim, second_victim = dice.sample(get_args(Victim), 2)
    temporary_effects = [each for each in get_args(Effect) if each not in PERMANENT_EFFECTS]
    faults = [Fault(first_victim, dice.choice(get_args(Effect)))]
    if dice.random() < 0.5:
        faults.append(Fault(second_victim, dice.choice(temporary_effects)))
    phase: Phase = dice.choice(["asking", "learner", "learner", "learner", "member"])
    return Incident(joiner, phase, tuple(faults), duration_s=dice.choice([0.5, 2, 6, 15]))


if __name__ == "__main__":
    pprint(make_plan(int(sys.argv[1]), has_observers=True)._asdict())

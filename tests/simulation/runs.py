"""Runs many seeds, in this process or in several. It is a separate module because the processes import it by name."""

from __future__ import annotations

import gc
import multiprocessing
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from tests.simulation.mutations import mutated
from tests.simulation.world import Result, run_seed

COLLECT_EVERY = 10
"""Seeds between two garbage collections: dead nodes are full of reference cycles."""
AT_ONCE = 4
"""Seeds that a process takes at a time."""
LIFE_SEEDS = 80
"""Seeds after which a process is replaced. With so few, it need not collect its garbage of some MiB a seed."""


def results(
    seeds: Sequence[int],
    *,
    steps: int,
    mutation: str | None,
    conditions: Mapping[str, Any],
    keep_trace: bool,
    jobs: int,
) -> Iterator[Result]:
    """Yield the results in order, so that the same run stops at the same seed."""
    run = partial(_run, steps=steps, mutation=mutation, conditions=dict(conditions), keep_trace=keep_trace)
    if jobs == 1:
        gc.disable()
        for count, seed in enumerate(seeds):
            if count % COLLECT_EVERY == 0:
                gc.collect()
            yield run(seed)
        return
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload([__name__])
    with processes.Pool(jobs, initializer=gc.disable, maxtasksperchild=LIFE_SEEDS // AT_ONCE) as pool:
        yield from pool.imap(run, seeds, chunksize=AT_ONCE)


def _run(seed: int, *, steps: int, mutation: str | None, conditions: Mapping[str, Any], keep_trace: bool) -> Result:
    with mutated(mutation) as bug:
        result = run_seed(seed, steps, conditions if bug is None else {**conditions, **bug.conditions})
    if not keep_trace:
        result.trace.clear()
    return result

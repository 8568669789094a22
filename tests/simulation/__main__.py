"""Simulates a cluster of whole nodes for each seed, and stops at the first violation.

    python -m tests.simulation --seeds 1000                     # seeds 0 to 999, 10 faults in each
    python -m tests.simulation --seeds 1000 --holders           # with clients that hold locks and leases
    python -m tests.simulation --seeds 1000 --writers           # with clients that give writes up and write on
    python -m tests.simulation --seeds 1000 --watchers          # with watchers, compactions and short histories
    python -m tests.simulation --seeds 1000 --tenants           # with clients that set quotas and fill them
    python -m tests.simulation --seeds 1 --start 4711 --trace   # one again, with everything that happened

A seed gives the same run in every process and on every machine, with the same version of Python.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter

from tests.simulation.mutations import MUTATIONS
from tests.simulation.runs import results
from tests.simulation.world import KINDS, NO_CONDITIONS, STEPS, Result


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=100, help="how many")
    parser.add_argument("--start", type=int, default=0, help="the first")
    parser.add_argument("--steps", type=int, default=STEPS, help="faults in each")
    parser.add_argument("--holders", action="store_true", help="with clients that hold locks and leases")
    parser.add_argument("--writers", action="store_true", help="with clients that give writes up and write on")
    parser.add_argument("--watchers", action="store_true", help="with watchers, compactions and short histories")
    parser.add_argument("--tenants", action="store_true", help="with clients that set quotas and fill them")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--trace", action="store_true", help="print what happened in the last seed")
    parser.add_argument("--mutate", choices=sorted(MUTATIONS), help="plant this bug first")
    chosen = parser.parse_args(arguments)
    kind = next((kind for kind in KINDS if getattr(chosen, kind)), "")
    began = time.monotonic()
    done: list[Result] = []
    for result in results(
        range(chosen.start, chosen.start + chosen.seeds),
        steps=chosen.steps,
        mutation=chosen.mutate,
        conditions=KINDS.get(kind, NO_CONDITIONS),
        keep_trace=chosen.trace,
        jobs=chosen.jobs,
    ):
        done.append(result)
        if len(done) % 100 == 0 and sys.stderr.isatty():
            print(f"\r{len(done)} seeds", end="", file=sys.stderr)
        if result.complaint:
            break
    seconds = time.monotonic() - began
    if chosen.trace and done:
        print("\n".join(done[-1].trace))
    print(_summary(done, seconds))
    failed = next((result for result in done if result.complaint), None)
    if failed is None:
        return 1 if any(result.undecided for result in done) else 0  # or those registers would go unnoticed
    again = f"python -m tests.simulation --seeds 1 --start {failed.seed} --steps {chosen.steps}"
    again += f" --{kind}" if kind else ""
    again += f" --mutate {chosen.mutate}" if chosen.mutate else ""
    print(f"seed {failed.seed} failed: {failed.complaint}\n(trace {failed.trace_hash}; again: {again} --trace)")
    return 1


def _summary(done: list[Result], seconds: float) -> str:
    faults: Counter[str] = Counter()
    held: Counter[str] = Counter()
    for result in done:
        faults.update(result.faults)
        held.update(result.held)
    total = sum(faults.values())
    return (
        f"{len(done)} seeds in {seconds:.1f} s ({len(done) / seconds:.1f} a second): "
        f"{sum(result.operations for result in done):,} operations, {sum(result.unknown for result in done):,} with "
        f"unknown outcome; {total:,} faults, {sum(result.crashes for result in done):,} of them crashes; "
        f"{sum(result.streams for result in done):,} streams; {sum(result.undecided for result in done)} registers "
        f"undecided\n"
        + "\n".join(
            ", ".join(f"{name} {count:,}" for name, count in sorted(counter.items())) for counter in (faults, held)
        )
    )


if __name__ == "__main__":
    sys.exit(main())

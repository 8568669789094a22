"""Detect whether the machine's speed changed while a table was measured, with etcd's own rate as the yardstick."""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable
from typing import Final, TypeVar

from benchmarks.rig.arms import ETCD_ARM, start_arm
from benchmarks.rig.peers import GRPC, etcd_grpc, progress
from tools.go.programs import run_program

__all__ = ["add_steady_option", "measure_steadily"]

T = TypeVar("T")

RATIO_MAX: Final = 1.25
"""The machine counts as steady if the higher of etcd's two rates is at most this multiple of the lower."""


def add_steady_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--steady",
        action="store_true",
        help="measure etcd's rate before and after each table, and repeat the table once if it changed by a quarter",
    )


def measure_etcd_rate() -> float:
    """Return the requests per second of a new etcd cluster, for half gets and half puts from eight callers."""
    progress("measuring etcd's rate")
    with start_arm(ETCD_ARM, "etcd") as server:
        run_program(GRPC, ["-url", server.grpc_url, "-operation", "fill", "-lists=false"])
        rounds = [etcd_grpc(server.grpc_url, "half-gets", seconds=1, workers=8, connections=1) for _ in range(3)]
    progress("")
    return statistics.median(measured.rate for measured in rounds)


def measure_steadily(print_table: Callable[[], T], options: argparse.Namespace) -> T:
    """Call `print_table`, which measures and prints one table, and return the result of its last call.

    With --steady, also print etcd's rate before and after the table, and repeat the table once if they differ much.
    """
    if not options.steady:
        return print_table()

    rate_before = measure_etcd_rate()
    for verdict_if_unsteady in ("unsteady, so the table is repeated", "still unsteady"):
        result = print_table()
        rate_after = measure_etcd_rate()
        is_steady = max(rate_before, rate_after) <= RATIO_MAX * min(rate_before, rate_after)
        verdict = "steady" if is_steady else verdict_if_unsteady
        print(f"\netcd's rate: {rate_before:,.0f}/s before, {rate_after:,.0f}/s after; {verdict}", flush=True)
        if is_steady:
            break
        rate_before = rate_after
    return result

"""Fuzz the parsers with atheris: `make fuzz ARGS="etcd log --minutes 2"`.

Each target has a folder with its corpus, its finds and the fuzzer's output. A later run continues the corpus, and
first tries the earlier finds again.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.fuzz.trial import TARGETS, load_target

INPUT_BYTES_MAX = 24_000
"""Above the limits on headers and on a frame of HTTP/2."""


def fuzz(name: str, folder: Path, minutes: float) -> bool:
    """Run one target and print its result. Returns whether it found nothing."""
    corpus, finds, output = folder / "corpus", folder / "finds", folder / "output.log"
    for each in (corpus, finds):
        each.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(load_target(name).seeds()):
        (corpus / f"seed-{number}").write_bytes(seed)
    for traceback in finds.glob("*.txt"):
        traceback.unlink()
    for earlier in finds.iterdir():
        earlier.replace(corpus / earlier.name)
    options = f"-max_total_time={round(60 * minutes) or 1} -max_len={INPUT_BYTES_MAX} -print_final_stats=1".split()
    options.append("-report_slow_units=1000000")  # it goes by the clock, so a busy machine would fill `finds`
    command = [sys.executable, "-m", "tests.fuzz.engine", name, finds, corpus, f"-artifact_prefix={finds}/", *options]
    with output.open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        _pid, status, usage = os.wait4(process.pid, 0)
    text = output.read_text(errors="replace")
    executions = re.findall(r"number_of_executed_units: (\d+)", text) or ["0"]
    edges = re.findall(r" cov: (\d+)", text) or ["0"]
    found = [f"found: {path}" for path in sorted(finds.iterdir()) if path.suffix != ".txt"]
    found += [f"the fuzzer failed: see {output}"] * bool(status)
    result = (
        f"{name}: {minutes:g} min, {usage.ru_utime + usage.ru_stime:.0f} s of processor time, "
        f"{int(executions[-1]):,} executions, {edges[0]} to {edges[-1]} edges, {usage.ru_maxrss >> 10} MiB"
    )
    print("\n  ".join([result, *found]), flush=True)
    return not found


def main() -> int:
    parser = argparse.ArgumentParser(prog="make fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"{', '.join(TARGETS)}; default: all")
    parser.add_argument("--minutes", type=float, default=10, help="minutes for each target (default: 10)")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="targets that run at once")
    parser.add_argument("--folder", type=Path, default=Path("build/fuzz"), help="default: build/fuzz")
    chosen = parser.parse_args()
    if unknown := set(chosen.targets) - set(TARGETS):
        parser.error(f"no target is named {min(unknown)}; choose from {', '.join(TARGETS)}")
    names = chosen.targets or TARGETS
    for name in names:  # threads that import the same modules may deadlock
        load_target(name)
    with ThreadPoolExecutor(chosen.jobs) as pool:
        return 0 if all([*pool.map(lambda name: fuzz(name, chosen.folder / name, chosen.minutes), names)]) else 1


if __name__ == "__main__":
    sys.exit(main())

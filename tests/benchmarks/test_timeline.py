"""`benchmarks.timeline` measures the path of a request as it is today."""

from __future__ import annotations

from importlib import import_module
from operator import attrgetter

from benchmarks.profilers.timeline_marks.sitecustomize import MARKS


def test_every_function_instrumented_by_the_timeline_exists() -> None:
    """A renamed function would be missing from the timeline."""
    for module, marks in MARKS.items():
        for function, _meaning in marks:
            assert callable(attrgetter(function)(import_module(module)))

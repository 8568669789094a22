"""Programs that compare RaftKV with other stores. README.md has their results, and says how to run them."""

from pathlib import Path

# Lets `python -m benchmarks.NAME` run the profilers too.
__path__.append(str(Path(__file__).with_name("profilers")))

"""`python -m benchmarks.counting ENGINE`: run a cluster in the current directory, and print its counts as JSON."""

from __future__ import annotations

import gc
import json
import os
import sys
from pathlib import Path

from benchmarks.counting.loop import SteppedLoop


def main(engine: str) -> None:
    gc.disable()  # finalizers would be counted
    loop = SteppedLoop()
    loop.replace_clocks()
    from benchmarks.counting.requests import count_requests  # noqa: PLC0415 - modules bind the clocks on import

    print(json.dumps(loop.run_until_complete(count_requests(loop, Path.cwd(), engine))), flush=True)
    os._exit(0)  # the caller deletes the nodes' data, so they need no orderly stop


if __name__ == "__main__":
    main(sys.argv[1])

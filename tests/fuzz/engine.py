"""Runs atheris on one target, in this process: `python -m tests.fuzz.engine TARGET FINDS LIBFUZZER-ARGUMENT...`

It goes on after a find, and keeps one input with its traceback in the folder FINDS for each line that raises.
"""

from __future__ import annotations

import logging
import resource
import sys
import traceback
from importlib.metadata import packages_distributions
from pathlib import Path

import atheris

from tests.fuzz.trial import Hang, load_target, try_input

MEMORY_BYTES_MAX = 1 << 30
"""More raises MemoryError, also if the memory is only reserved."""
LIBRARIES = ["hpack", "yaml", "dotenv", "tomlkit", "tomllib", "tomli"]
"""Parsers in Python whose coverage guides the fuzzer too."""


def main() -> None:
    program, name, finds, *options = sys.argv
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    logging.root.setLevel(logging.ERROR)
    ours = [each for each in packages_distributions() if each.startswith("raftkv_") and each != "raftkv_testing"]
    with atheris.instrument_imports(include=ours + LIBRARIES):
        target = load_target(name)

    def try_and_note(data: bytes) -> None:
        try:
            try_input(target, data)
        except (Exception, Hang) as error:  # noqa: BLE001 - that is the find
            last = traceback.extract_tb(error.__traceback__)[-1]
            place = "" if isinstance(error, Hang) else f"-{Path(last.filename).stem}-{last.lineno}"
            path = Path(finds, type(error).__name__ + place)
            if not path.exists() or len(data) < path.stat().st_size:
                path.write_bytes(data)
                path.with_name(path.name + ".txt").write_text(traceback.format_exc())

    atheris.Setup([program, *options], try_and_note)
    atheris.Fuzz()


if __name__ == "__main__":
    main()

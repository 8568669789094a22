"""A fake sidecar without Raft: one member, which always leads. It follows the contract of docs-boundary.md, or breaks
it as the test's plan says. The plan is a file that it reads again at every event:

    {"exits": [[74, "the disk is full"]]}     how its first lives end, before they serve; null: that one does not
    {"submit": "refuse"}                      answers NOT_APPLIED; "crash": appends and dies; "panic": the same,
                                              as Go does it; "stall": never answers;
                                              "lose": answers UNKNOWN and appends nothing
    {"apply": "replay"}                       each run comes again, from entry 1 on; "gap": sends one that is too far;
                                              "history": sends the last entry again with another term
    {"ask": "another cluster"}                nobody may bootstrap, for that reason; "stall": never answers
    {"change": {"outcome": 2, "code": ...}}   what it answers to changes of the members
    {"snapshot": PATH}                        has the node's store written there, at the next trim
    {"restore": PATH}                         begins with that stream; {"stream": "cut"}: is gone before its end,
                                              "short": ends it too early
    {"stop": "hang"}                          ignores the request to stop
    {"protocol": 2}                           speaks another one

It runs in a process of its own: `fake_sidecar.py PLAN run`, see one_node.py.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any


def say(message: str, level: str = "INFO", **fields: Any) -> None:
    """Write a line of the log."""
    print(json.dumps({"time": "now", "level": level, "msg": message, **fields}), file=sys.stderr, flush=True)


def life_number(config: dict[str, Any]) -> int:
    """Return how often a sidecar has started in this directory before."""
    path = Path(config["directory"]) / "lives"
    path.parent.mkdir(parents=True, exist_ok=True)
    number = len(path.read_text()) if path.exists() else 0
    path.write_text("x" * (number + 1))
    return number


def main() -> None:
    plan_file = Path(sys.argv[1])
    assert sys.argv[2:] == ["run"], sys.argv
    config = json.loads(sys.stdin.buffer.readline())
    exits = json.loads(plan_file.read_text()).get("exits", [])
    number = life_number(config)
    if number < len(exits) and exits[number]:
        status, reason = exits[number]
        say(reason, "ERROR", fatal=True)
        sys.exit(status)

    from fake_raft import serve  # imported late, as it takes half a second

    asyncio.run(serve(config, plan_file))


if __name__ == "__main__":
    main()

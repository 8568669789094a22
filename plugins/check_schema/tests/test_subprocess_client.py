"""Values get exact faults; no schema fetches anything, and none can stall its caller."""

from __future__ import annotations

import asyncio
import json
import socket
from pathlib import Path
from typing import Any

import psutil
import pytest
from raftkv_check_schema.plugin import SCHEMA
from raftkv_check_schema.subprocess_client import Validator

from raftkv_testing.write_check import WriteCheckContract


class TestContract(WriteCheckContract):
    plugin = SCHEMA
    rules = {b"flags/": b'{"type": "integer"}', b"flags/small/": b'{"maximum": 9}'}  # noqa: RUF012
    accepted = ((b"flags/a", b"10"), (b"flags/small/a", b"9"))
    refused = ((b"flags/small/a", b"10"), (b"flags/small/a", b"0.5"), (b"raftkv/schemas/x", b'{"type": 1}'))


def faults(*requests: tuple[Any, bytes | None]) -> list[str]:
    """Validate each value with its schema, all at once."""

    async def run() -> list[str]:
        validator = Validator()
        try:
            return await asyncio.gather(
                *(validator.find_error(json.dumps(each).encode(), value) for each, value in requests)
            )
        finally:
            await validator.close()

    return asyncio.run(run())


def test_validation_error_is_short_and_has_its_path() -> None:
    """Numbers are exact, and what only Python calls JSON is none."""
    cases = [
        ({"additionalProperties": {"items": {"type": "integer"}}}, b'{"a/b": [1, "x"]}', 'at /a~1b/1: "x" is not of'),
        ({"required": ["a"]}, b"{}", '"a" is a required property'),
        ({"format": "ipv4"}, b'"1.2.3"', "is not a"),
        ({"maximum": 5}, b"1e999", "is greater than"),
        ({"pattern": "^(a+)+$"}, b'"%sb"' % (b"a" * 1_000_000), "does not match"),
        ({}, b"1e" + b"9" * 30, "exponent is too large"),
        ({}, b"NaN", "the value is not JSON"),
        ({}, '"é"'.encode("utf-16"), "the value is not JSON"),
        ({"pattern": "(?=a)"}, None, "at /pattern"),
        ([], None, "a schema must be a JSON object"),
    ]
    *found, fits = faults(*((schema, value) for schema, value, _text in cases), ({"multipleOf": 0.1}, b"0.3"))
    assert [(fault, text) for fault, (*_, text) in zip(found, cases, strict=True) if text not in fault] == []
    assert max(map(len, found)) < 400
    assert fits == ""


def test_schema_does_not_fetch_external_references(tmp_path: Path) -> None:
    """Neither from a server nor from a file; its own definitions work."""
    (tmp_path / "other.json").write_text("{}")
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.getsockname()[1]}/other.json"
        own = {"$id": url, "$ref": "#/$defs/a", "$defs": {"a": {}}}
        foreign = [
            {"$ref": url},
            {"$schema": url},
            {"$dynamicRef": url},
            {"$ref": (tmp_path / "other.json").as_uri()},
        ]
        first, *others = faults(*((schema, b"1") for schema in (own, *foreign)))
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert (first, ["the schema is not usable" in each for each in others]) == ("", [True] * 4)


@pytest.mark.long
def test_validation_timeout_does_not_affect_other_requests() -> None:
    """This schema needs 2^40 steps. The requests before and after it get their own answers."""
    doubling = {f"{level}": {"allOf": [{"$ref": f"#/$defs/{level + 1}"}] * 2} for level in range(40)}
    hostile = {"$defs": {**doubling, "40": {"type": "integer"}}, "$ref": "#/$defs/0"}
    before, during, after = faults(({}, b"1"), (hostile, b"1"), ({"type": "string"}, b"1"))
    assert (before, after) == ("", '1 is not of type "string"')
    assert during.startswith("checking it takes more than 1 s")


def test_killed_validator_rejects_the_write_and_is_replaced() -> None:
    """A caller that gives up does not leave its answer to the next one."""

    async def run() -> None:
        validator, others = Validator(), {*psutil.Process().children()}
        assert await validator.find_error(b"{}", b"1") == ""
        (child,) = {*psutil.Process().children()} - others
        child.suspend()
        first, impatient, last = (asyncio.ensure_future(validator.find_error(b"false", b"%d" % n)) for n in range(3))
        for _turn in range(3):
            await asyncio.sleep(0)
        impatient.cancel()
        child.kill()
        with pytest.raises(OSError, match="exited with status -9"):
            await first
        assert (await last).endswith(" 2")
        await validator.close()

    asyncio.run(run())

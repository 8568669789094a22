"""`raftkv schema`: set, get, list and remove schemas, which are ordinary keys guarded by the write check."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Annotated, Any, Final

import typer

from raftkv_check_schema.plugin import SCHEMA, SCHEMAS
from raftkv_check_schema.pydantic_to_json_schema import import_model, schema_of, unchecked
from raftkv_check_schema.subprocess_client import Validator
from raftkv_client import ClientError, Entry, Forbidden, InvalidRequest
from raftkv_client.cli.plugins import Connect, Json, ask_node, client_command, print_result, print_table, printable

__all__ = ["app"]

_BATCH_KEYS: Final = 64

app = typer.Typer(
    help="Hold the values of a prefix to a JSON Schema. Every node must select the write check `schema`.",
    no_args_is_help=True,
)

DryRun = Annotated[bool, typer.Option("--dry-run", help="Only list the keys that break it.")]
Prefix = Annotated[str, typer.Argument(help="The start of the keys, such as flags/.", show_default=False)]


@app.command("set")
@client_command
def set_schema(
    connect: Connect,
    prefix: Prefix,
    file: Annotated[typer.FileBinaryRead, typer.Argument(help="The JSON Schema; - for standard input.")],
    dry_run: DryRun = False,
    as_json: Json = False,
) -> None:
    """Set a schema, and list the keys that already violate it. They keep their values. Needs an admin."""
    _set(connect, prefix, file.read(), dry_run=dry_run, as_json=as_json)


@app.command("from-model")
@client_command
def set_from_model(
    connect: Connect,
    prefix: Prefix,
    name: Annotated[str, typer.Argument(metavar="MODEL", help="The class to import, such as config:Settings.")],
    dry_run: DryRun = False,
    as_json: Json = False,
) -> None:
    """Set a prefix's schema from a pydantic model, and list what it cannot check. Needs an admin."""
    if not prefix.endswith("/"):
        raise InvalidRequest(f"the prefix must end with a slash, as in 'shop/', not {prefix!r}")
    model = import_model(name)
    _set(connect, prefix, json.dumps(schema_of(model), indent=2).encode(), dry_run=dry_run, as_json=as_json)
    for gap in unchecked(model):
        typer.echo(printable(f"not checked: {gap}"), err=True)


def _set(connect: Connect, prefix: str, schema: bytes, *, dry_run: bool, as_json: bool) -> None:
    """Store a JSON Schema for a key prefix, unless this is a dry run, and list the existing keys that violate it."""
    missing_libraries_message = SCHEMA.why_incomplete()
    if missing_libraries_message:
        raise InvalidRequest(missing_libraries_message)
    if prefix.endswith("*"):
        raise InvalidRequest(f"a prefix must not end with *; use {prefix.rstrip('*')!r}")
    asyncio.run(_require_valid_schema(schema))

    revision = None
    with connect() as db:
        if not dry_run:
            _require_check_on_all_members(ask_node(db).statuses)
            revision = db.put(SCHEMAS + prefix, schema, content_type="application/json")
            if not as_json:
                typer.echo(f"revision {revision}: puts under {printable(repr(prefix))} must fit the schema")
        violations = asyncio.run(_find_violations(schema, prefix, db.range(prefix)))

    result = {"prefix": prefix, "revision": revision, "broken": violations}
    print_result(result, _format_violations(violations), as_json=as_json)


def _format_violations(violations: list[dict[str, str]]) -> str:
    """Return a line for each key that violates a schema, and a last line with their number."""
    lines = [printable(f"{violation['key']}: {violation['fault']}") for violation in violations]
    count = len(violations)
    lines.append(f"{count or 'no'} {'key breaks' if count < 2 else 'keys break'} it")
    return "\n".join(lines)


@app.command("get")
@client_command
def get_schema(connect: Connect, prefix: Prefix) -> None:
    """Print the schema of a prefix."""
    with connect() as db:
        entry = db.get(SCHEMAS + prefix)
    if entry is None:
        raise _missing(prefix)
    typer.echo("\n".join(map(printable, entry.value.decode(errors="replace").expandtabs().splitlines())))


@app.command("list")
@client_command
def list_schemas(connect: Connect, as_json: Json = False) -> None:
    """List the prefixes that have a schema. Users see only those for keys that they may read."""
    with connect() as db:
        try:
            entries = [*db.range(SCHEMAS, keys_only=True)]
        except Forbidden:
            # The user may not list all schemas, so ask for those at, above and below each of the user's rules.
            user = db.ask("GET", "/v1/whoami", read=lambda answer: json.loads(answer.body))
            rules = {SCHEMAS + rule for rule in (*user["read"], *user["write"])}
            keys = {rule[:at] for rule in rules for at in range(len(SCHEMAS), len(rule)) if rule[at - 1] == "/"}
            entries = [*filter(None, map(db.get, keys | {rule.removesuffix("*") for rule in rules}))]
            entries += [each for rule in rules if rule[-1] == "*" for each in db.range(rule[:-1], keys_only=True)]

    found = sorted({(each.key.removeprefix(SCHEMAS), each.revision) for each in entries})
    if as_json or not found:
        rows = [{"prefix": prefix, "revision": revision} for prefix, revision in found]
        print_result(rows, "no schemas; `raftkv schema set PREFIX FILE` sets one", as_json=as_json)
    else:
        print_table([(prefix or "''", str(revision)) for prefix, revision in found], ("prefix", "revision"))


@app.command("remove")
@client_command
def remove_schema(connect: Connect, prefix: Prefix) -> None:
    """Remove the schema of a prefix. Needs an admin."""
    with connect() as db:
        answers = ask_node(db).answers
        # If no member checks schemas, the schema is an unused leftover, and may be removed.
        if any(map(_has_schema_check, answers.values())):
            _require_check_on_all_members(answers)
        if not db.delete(SCHEMAS + prefix):
            raise _missing(prefix)
    typer.echo(f"removed the schema for {printable(repr(prefix))}")


def _missing(prefix: str) -> ClientError:
    return ClientError(f"there is no schema for {prefix!r}; `raftkv schema list` shows the prefixes")


def _has_schema_check(status: Mapping[str, Any]) -> bool:
    return SCHEMA.name in status.get("write_checks", ())


def _require_check_on_all_members(statuses: Mapping[str, Mapping[str, Any]]) -> None:
    """Raise ClientError unless all members run the schema check. Others would store a schema without enforcing it."""
    lacking = [each for each, status in statuses.items() if not _has_schema_check(status)]
    if lacking:
        raise ClientError(
            f"nothing was changed, because these members do not check schemas: {', '.join(sorted(lacking))}. Add "
            f"{SCHEMA.name!r} to [write_check] use there, and restart them"
        )


async def _require_valid_schema(schema: bytes) -> None:
    validator = Validator()
    try:
        fault = await validator.find_error(schema)
        if fault:
            raise InvalidRequest(fault)
    finally:
        await validator.close()


async def _find_violations(schema: bytes, prefix: str, entries: Iterable[Entry]) -> list[dict[str, str]]:
    """Return the key and error of each entry that violates the schema. Schemas and lock keys are skipped."""
    checked = (each for each in entries if not (each.key.startswith(SCHEMAS) or _is_lock_key(each)))
    validator = Validator()
    broken = []
    try:
        while batch := [*islice(checked, _BATCH_KEYS)]:
            asked = [(each.value, each.key.removeprefix(prefix).encode(errors="surrogateescape")) for each in batch]
            faults = await asyncio.gather(*(validator.find_error(schema, value, rest) for value, rest in asked))
            broken += [{"key": each.key, "fault": fault} for each, fault in zip(batch, faults, strict=True) if fault]
    finally:
        await validator.close()

    return broken


def _is_lock_key(entry: Entry) -> bool:
    is_bare = not entry.value or b'"request":"' in entry.value
    return is_bare and entry.lease is not None and entry.key.endswith(f"/{entry.lease}")

"""Synchronizes keys from a file or another prefix into the store, writing only those that differ.

plan = compare(db, index_rows(contents, b"app/", prune=False, allow_empty=False), prune_prefix=None)
revision, transactions = apply(db, plan, is_guarded=False, report=print)
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftkv_client import transactions
from raftkv_client.cli.confirm_changes import Difference, difference_row, print_differences
from raftkv_client.cli.connection_options import CliClient
from raftkv_client.cli.formats.limits import check_key_size, check_value_size
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row, check_prefix, key_name
from raftkv_client.cli.keyspace.dry_run import ask_checks, operation_of
from raftkv_client.cli.printing import print_result
from raftkv_client.errors import ClientError, InvalidRequest, OutcomeUnknown, QuotaExceeded, RequestError
from raftkv_client.steps.bulk import PART, TOO_LARGE
from raftkv_client.steps.quotas import require_room
from raftkv_client.transactions import Compare, Operation
from raftkv_client.values import Entry, octets

__all__ = [
    "Plan",
    "Write",
    "apply",
    "compare",
    "has_same_content",
    "index_rows",
    "parts_of",
    "plan_write",
    "prepare",
    "print_applied",
    "print_dry_run",
    "read_keys",
]

# The store's limits on one transaction.
TXN_OPERATIONS_MAX: Final = 1_024
COMMAND_BYTES_MAX: Final = 2 << 20


class Write(NamedTuple):
    """A planned change of one key. `revision` is the key's mod revision at planning time; 0 if it did not exist."""

    difference: Difference
    revision: int
    options: Mapping[str, Any] = {}
    source: Entry | None = None
    """For a move: the key to remove in the same transaction."""

    @property
    def differences(self) -> list[Difference]:
        source = self.source
        return [self.difference, Difference(octets(source.key), source.value, None)] if source else [self.difference]

    def guards(self) -> list[Compare]:
        """Return transaction conditions that fail if the affected keys were modified since planning."""
        seen = [(self.difference.key, self.revision)]
        if self.source:
            seen.append((octets(self.source.key), self.source.revision))
        return [transactions.compare(key, "mod_revision", "=", revision) for key, revision in seen]

    def operations(self) -> list[Operation]:
        operations = map(operation_of, self.differences)
        return [{**each, **self.options} if each["op"] == "put" else each for each in operations]

    @property
    def growth_bytes(self) -> int:
        return sum(len(after or b"") - len(before or b"") for _key, before, after in self.differences)


class Plan(NamedTuple):
    """The writes planned by an import, copy or move.

    Deletes come last, so that a failure between transactions loses no key, unless a quota needs their space first.
    """

    writes: list[Write]
    unchanged: int
    leased: int
    """Keys that are left alone, because they have a lease in the file, or in the store if the import prunes."""
    revision: int

    @property
    def differences(self) -> list[Difference]:
        return [each for write in self.writes for each in write.differences]

    @property
    def fits_one_transaction(self) -> bool:
        """Whether the plan fits the hard limits of one transaction. The store's configured limits may be lower."""
        return _count_fitting(self.writes, 0, TXN_OPERATIONS_MAX) == len(self.writes)


def index_rows(contents: Contents, prefix: bytes, *, prune: bool, allow_empty: bool) -> dict[bytes, Row]:
    """Validate the rows of a file to import, and return them by their full key, which starts with `prefix`.

    `prune` means that the import removes the keys that the file lacks. Adds warnings to `contents`; raises BadFile.
    """
    _refuse_incomplete_file(contents, prune=prune, allow_empty=allow_empty)
    has_full_keys = not contents.format.is_relative
    if prefix and contents.rows and has_full_keys:
        prefix = _choose_prefix_for_export(contents, prefix, prune=prune)
    check_prefix(prefix)

    rows: dict[bytes, Row] = {}
    for row in contents.rows:
        key = prefix + row.key
        if not key or (has_full_keys and not row.key):
            raise BadFile("the file has a value with an empty key; give it a key", row.line)
        check_key_size(key, row.line)
        check_value_size(key, len(row.value), row.line)

        first_with_key = rows.setdefault(key, row)
        if first_with_key.value != row.value:
            where = f" on line {first_with_key.line}" if first_with_key.line else ""
            raise BadFile(f"{key_name(row.key)} already has another value{where}; remove one", row.line)

    return rows


def _refuse_incomplete_file(contents: Contents, *, prune: bool, allow_empty: bool) -> None:
    """Raise BadFile if the file is unexpectedly empty, or if pruning would remove keys that were cut off from it."""
    if prune and contents.truncation_warning:
        raise BadFile(f"--prune needs a whole file, and this one may be truncated: {contents.truncation_warning}")

    may_be_empty = allow_empty or (contents.format is Format.ndjson and not prune)
    if not contents.rows and not may_be_empty:
        effect = ", which lets --prune remove all keys" if prune else ""
        raise BadFile(
            "the file is empty: it has no keys. If an export wrote it, that export may have failed; otherwise pass "
            f"--allow-empty{effect}"
        )


def _choose_prefix_for_export(contents: Contents, prefix: bytes, *, prune: bool) -> bytes:
    """Return what to put before the full keys of an exported file: `prefix`, or nothing if they all have it already.

    Adds warnings to `contents`. Raises BadFile if the import prunes, and the keys seem meant for another prefix.
    """
    outside = [row for row in contents.rows if not row.key.startswith(prefix)]
    if not outside:
        contents.notes.append(f"all keys begin with {key_name(prefix)} already, so it was not added again")
        return b""

    example = outside[0]
    if prune and len(outside) < len(contents.rows):
        raise BadFile(
            f"some keys begin with {key_name(prefix)}, but {key_name(example.key)} does not; for --prune, "
            "export that prefix alone",
            example.line,
        )

    top_folder = example.key.partition(b"/")[0] + b"/"
    if all(row.key.startswith(top_folder) for row in contents.rows):
        problem = f"the keys keep their folder, so {key_name(example.key)} becomes {key_name(prefix + example.key)}"
        remedy = "To leave the folder out, export with --format json or --typed"
        if prune:
            raise BadFile(f"{problem}, and --prune would remove the keys that are there now. {remedy}")
        contents.notes.append(f"warning: {problem}. {remedy}")
    return prefix


def compare(db: CliClient, rows: Mapping[bytes, Row], *, prune_prefix: bytes | None) -> Plan:
    """Return the plan of writes that makes the store match `rows`, skipping keys that already do.

    The plan also deletes the keys under `prune_prefix` that are not in `rows`. It skips keys that have a lease in the
    file. When it prunes, it also skips those with a lease in the store, unless the file gives them a time to live.
    Raises InvalidRequest if a key that holds JSON would get other text.
    """
    stored, revision = _read(db, rows, prune_prefix)
    writes = []
    unchanged = 0
    leased = 0
    for key, row in sorted(rows.items()):
        entry = stored.pop(key, None)
        options = {"content_type": entry.content_type if entry else "", **row.options}
        sets_ttl = "ttl_s" in options
        has_lease = entry is not None and bool(entry.lease)
        keeps_lease = has_lease and prune_prefix is not None and not sets_ttl
        has_content = entry is not None and (entry.value, entry.content_type) == (row.value, options["content_type"])
        if row.is_leased or keeps_lease:
            leased += 1
        elif entry and has_content and entry.lease is None and not sets_ttl:
            unchanged += 1
        else:
            if "content_type" not in row.options:
                _refuse_text_as_json(key, row.value, options["content_type"])
            writes.append(plan_write(key, entry, row.value, options))

    # The loop above has popped all keys of `rows`, so the remaining ones are to be pruned.
    for key, entry in stored.items():
        if entry.lease:
            leased += 1
        else:
            writes.append(Write(Difference(key, before=entry.value, after=None), entry.revision))

    return Plan(writes, unchanged, leased, revision)


def _refuse_text_as_json(key: bytes, value: bytes, content_type: str) -> None:
    """Raise InvalidRequest if a key would keep the content type of JSON with a value that is not JSON."""
    if content_type != "application/json":
        return
    try:
        json.loads(value, parse_int=str)
    except (ValueError, RecursionError):
        raise InvalidRequest(
            f"{key_name(key)} is stored as JSON, but its new value is not JSON. Import a JSON, YAML or TOML file "
            "with --typed; or, to store plain text, delete the key first"
        ) from None


def plan_write(key: bytes, current: Entry | None, value: bytes | None, options: Mapping[str, Any]) -> Write:
    """Return the write that changes a key from its `current` entry to `value`. None stands for a missing key."""
    if current is None:
        return Write(Difference(key, None, value), 0, options)
    return Write(Difference(key, current.value, value), current.revision, options)


def has_same_content(first: Entry, second: Entry) -> bool:
    return first.value == second.value and first.content_type == second.content_type


def _read(db: CliClient, rows: Mapping[bytes, Row], prefix: bytes | None) -> tuple[dict[bytes, Entry], int]:
    """Read all keys with `prefix`, or without one only the keys in `rows`, since the store may be large or
    restricted.
    """
    if prefix is not None:
        entries = db.range(prefix)
        return {octets(entry.key): entry for entry in entries}, entries.revision
    return read_keys(db, rows)


def read_keys(db: CliClient, keys: Iterable[bytes]) -> tuple[dict[bytes, Entry], int]:
    """Return those of the keys that exist, and the revision at which the last was read."""
    found: list[list[Entry]] = []
    revision = db.execute(map(transactions.get, keys), found) or db.txn().revision
    return {octets(entry.key): entry for each in found for entry in each}, revision


def prepare(db: CliClient, plan: Plan) -> Plan:
    """Validate the plan against write checks and quotas, and return it, reordered if a quota requires deletes
    first.
    """
    ask_checks(db, (operation for each in plan.writes for operation in each.operations()))
    quotas = db.known_quotas()
    try:
        require_room(quotas, parts_of(plan))
    except QuotaExceeded:
        freeing_first = sorted(plan.writes, key=lambda each: (each.difference.after is not None, each.growth_bytes))
        plan = plan._replace(writes=freeing_first)
        require_room(quotas, parts_of(plan))
    return plan


def parts_of(plan: Plan) -> Iterator[list[Difference]]:
    """Yield the differences that each of the plan's transactions would write."""
    done = 0
    maximum = TXN_OPERATIONS_MAX if plan.fits_one_transaction else PART
    while count := _count_fitting(plan.writes, done, maximum):
        yield [each for write in plan.writes[done : done + count] for each in write.differences]
        done += count


def apply(
    db: CliClient, plan: Plan, *, is_guarded: bool, report: Callable[[str], None], before: int = 0
) -> tuple[int, int]:
    """Write the plan, as one transaction if it fits. Returns the last revision and the number of transactions.

    `is_guarded`: fail if a key to write has changed since it was compared. `before`: the number of changes that
    earlier plans of this command wrote. Raises ClientError.
    """
    if not plan.fits_one_transaction and before == 0:
        # Validating everything first keeps a write check or a quota from stopping the command halfway.
        plan = prepare(db, plan)

    revision = plan.revision
    transaction_count = 0
    done = 0
    operations_max = TXN_OPERATIONS_MAX if plan.fits_one_transaction else PART
    while done < len(plan.writes):
        part = plan.writes[done : done + _count_fitting(plan.writes, done, operations_max)]
        guards = [guard for write in part for guard in write.guards()] if is_guarded else []
        try:
            result = db.txn(guards, [operation for write in part for operation in write.operations()])
        except RequestError as error:
            is_too_large = isinstance(error, InvalidRequest) and error.code in TOO_LARGE
            if is_too_large and len(part) > 1:
                # The store is configured with lower limits, so retry with half as many operations.
                operations_max = sum(len(write.differences) for write in part) // 2
                continue
            if before + done == 0:
                raise
            # Earlier parts are written, but the class of the original error may imply that nothing changed.
            error_class = OutcomeUnknown if error.outcome == "unknown" else ClientError
            raise error_class(f"{error}; {_describe_interruption(before, done, plan)}") from error

        if not result.succeeded:
            raise ClientError(
                f"another client changed a key after it was compared; {_describe_interruption(before, done, plan)}"
            )
        revision = result.revision
        transaction_count += 1
        done += len(part)
        report(f"{_format_written_count(before, done, plan)} changes written")

    return revision, transaction_count


def print_dry_run(db: CliClient, plan: Plan, result: dict[str, Any], summary: str, *, as_json: bool) -> None:
    """Print what the plan would change, and raise the error with which a write check or a quota would refuse it."""
    if as_json:
        result = {**result, "differences": [difference_row(each) for each in plan.differences]}
    else:
        print_differences(plan.differences)
    prepare(db, plan)
    print_result(result, f"{summary}; dry run, nothing was written", as_json=as_json)


def print_applied(
    result: dict[str, Any], summary: str, revision: int, transaction_count: int, *, as_json: bool
) -> None:
    """Print the result of an applied plan, with its last revision and the number of its transactions."""
    in_parts = f" in {transaction_count:,} transactions" if transaction_count > 1 else ""
    result = {**result, "revision": revision, "transactions": transaction_count}
    print_result(result, f"{summary}{in_parts}, revision {revision}", as_json=as_json)


def _format_written_count(before: int, done: int, plan: Plan) -> str:
    return f"{before + done:,}" if before else f"{done:,} of {len(plan.writes):,}"


def _describe_interruption(before: int, done: int, plan: Plan) -> str:
    state = (
        f"{_format_written_count(before, done, plan)} changes were written before"
        if before + done
        else "nothing was changed"
    )
    return f"{state}. Run the command again"


def _count_fitting(writes: Sequence[Write], start: int, maximum: int) -> int:
    """Return how many writes from `start` on go into one transaction of at most `maximum` operations."""
    size = 0
    operations = 0
    candidates = writes[start : start + maximum]
    for count, write in enumerate(candidates):
        size += sum(len(key) + len(value or b"") for key, _before, value in write.differences)
        operations += len(write.differences)
        if count and (size > COMMAND_BYTES_MAX or operations > maximum):
            return count
    return len(candidates)

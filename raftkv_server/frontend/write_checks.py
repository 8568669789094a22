"""Runs the configured write-validation plugins (write checks) before a worker proposes a command.

    store = SocketStore(config, layout, selected_checks(config, registry))

`LimitedStore` calls `submit` with a decoded command. Services and plugins' own stores come through `propose`.
DESIGN.md has the reasons.
"""

from __future__ import annotations

import asyncio
import logging
import re
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raftkv_core import commands
from raftkv_core.commands import Outcome, Status
from raftkv_core.commands.principal import PRINCIPAL_HEAD, PRINCIPAL_OFFSET, as_principal, split_user, user_of
from raftkv_core.commands.typed.base import KeyOperation
from raftkv_core.commands.typed.keys import KeyWrite
from raftkv_core.config import Config
from raftkv_core.errors import InvalidRequest, OutcomeUnknown, Refused, RequestError, Unavailable
from raftkv_core.interfaces.extensions import WriteCheck
from raftkv_core.interfaces.transport import Store
from raftkv_core.registry import Registry
from raftkv_server._util.pause_detector import boottime
from raftkv_server.auth import Forbidden
from raftkv_server.auth.required_permissions import key_of_put
from raftkv_server.auth.write_checks import MakeChecks, NoChecks, Propose
from raftkv_server.frontend.write_check_rules import CheckRules
from raftkv_server.fsm.parsed_command import Command, is_put_then_delete
from raftkv_server.fsm.user_records import decode_users
from raftkv_server.locks.layout import end_of, is_bare_claim

__all__ = ["WriteChecks", "selected_checks"]

REASON_CHARACTERS_MAX: Final = 1_000
CONCURRENT_PUTS_MAX: Final = 64
"""Maximum number of a transaction's puts that are checked concurrently."""

_ENDS_WITH_LEASE_ID: Final = re.compile(rb"/[0-9a-f]{1,16}\Z")

_logger = logging.getLogger("raftkv.transport")


def selected_checks(config: Config, registry: Registry) -> MakeChecks:
    """Return a factory of the configured write-check plugins, to pass to a store's constructor."""
    selected = config.extensions_of("write_check", registry)

    def make(store: Any, send: Propose) -> WriteChecks:
        checks = {plugin.name: registry.load(plugin)(store, settings) for plugin, settings in selected}
        return WriteChecks(store, send, checks, store.recall, timeout_s=config.limits.request_timeout_s)

    return make if selected else NoChecks


class WriteChecks:
    """Runs a worker's write-check plugins before commands are proposed. Use it only on the event loop's thread."""

    def __init__(
        self,
        store: Store,
        send: Propose,
        checks: Mapping[str, WriteCheck],
        recall: Callable[[bytes], Awaitable[Outcome | None]],
        *,
        timeout_s: float,
    ) -> None:
        """Create a wrapper that runs the validation plugins `checks` before it proposes a command with `send`.

        `recall` fetches a command's stored result by its idempotency key.

        Raises PluginError for a check with unusable prefixes.
        """
        self._store = store
        self._send = send
        self._checks = checks
        self._unclosed = [*checks.values()]
        self._recall = recall
        self._timeout_s = timeout_s
        self._rules = CheckRules(store, checks)
        self._rule_prefixes = {name: check.rules_prefix for name, check in checks.items() if check.rules_prefix}
        self._delete_checks = [
            name for name, each in checks.items() if type(each).check_delete is not WriteCheck.check_delete
        ]
        self.shown_rules = [each.rules_prefix.decode() for each in checks.values() if each.shows_rules]

    async def close(self) -> None:
        """Close each validation plugin once. A node that is its own worker closes its store twice."""
        self._rules.close()
        while self._unclosed:
            await self._unclosed.pop(0).close()

    def propose(self, command: bytes, *, timeout_s: float | None = None) -> Coroutine[Any, Any, Outcome]:
        """Run the write checks and propose the command. A simple put of an unchecked key is sent without decoding."""
        inner = PRINCIPAL_OFFSET + command[3] if command[:3] == PRINCIPAL_HEAD else 0
        key = key_of_put(command[inner:])
        rules = self._rules
        prefixes = rules.prefixes
        # The prefixes are sorted and none contains another, so only the last one up to the key can match it.
        if key and not key.startswith(prefixes[bisect_right(prefixes, key) - 1]) and boottime() < rules.renew_at:
            return self._send(command, timeout_s=timeout_s)
        return self.submit(Command(command[inner:], command[:inner]), timeout_s)

    async def submit(self, command: Command, timeout_s: float | None) -> Outcome:
        """Run the validation plugins on a command, and propose it if they accept it.

        A plugin may keep its rules in keys of the store. A change of those returns only when all workers apply it.
        """
        started_at = boottime()
        if timeout_s is None:
            timeout_s = self._timeout_s
        user = user_of(split_user(command.head)[0])
        encoded = command.head + command.data
        writes, rule_writes = self._writes_of(command)

        refusal = None
        changes_rules = False
        if rule_writes:
            refusal, changes_rules = await self._check_rule_writes(user, rule_writes)
        if writes and refusal is None:
            refusal = await self._check_writes(user, writes, started_at, timeout_s)

        if refusal is not None:
            # etcd's transport creates an empty store's first revision with a key that it deletes again.
            is_etcd_bootstrap = is_put_then_delete(command.operation) and await self._is_store_empty()
            if not is_etcd_bootstrap:
                return await self._refuse_or_replay(refusal, encoded, command.idempotency_key, timeout_s)

        # Round down to tenths of a second, because only commands with equal timeouts are sent together.
        spent_s = int((boottime() - started_at) * 10) / 10
        outcome = await self._send(encoded, timeout_s=timeout_s - spent_s)
        if outcome.status == Status.OK and changes_rules:
            await self._rules.spread()
        return outcome

    async def _check_rule_writes(
        self, user: str, rule_writes: Mapping[str, Sequence[KeyOperation]]
    ) -> tuple[RequestError | None, bool]:
        """Check the writes to each plugin's stored rules; return the first refusal, and whether any rule changes."""
        changes_rules = False
        for name, writes in rule_writes.items():
            refusal = await self._check_is_admin(name, user) if user else None
            if refusal is None and await self._changes_rules(name, writes):
                changes_rules = True
                refusal = await self._check_rule_change(name, writes)
            if refusal is not None:
                return refusal, changes_rules
        return None, changes_rules

    async def preview(self, command: Command, timeout_s: float | None) -> list[str]:
        """Run the validation plugins (write checks) on `command` without proposing it, and return their names.

        Raises RequestError if a plugin rejects the command.
        """
        user = user_of(split_user(command.head)[0])
        writes = self._writes_of(command)[0]
        refusal = await self._check_writes(user, writes, boottime(), timeout_s or self._timeout_s)
        if refusal:
            raise refusal
        return [*self._checks]

    def _writes_of(self, command: Command) -> tuple[list[KeyOperation], dict[str, list[KeyOperation]]]:
        """Return a command's writes that need validation, and its writes to validation plugins' stored rules.

        The second item maps each plugin's name to the writes that may change that plugin's rules.
        """
        command.check()
        writes = [each for each in command.operation.key_operations() if each.writes]
        rule_writes = {}
        for name, prefix in self._rule_prefixes.items():
            found = [each for each in writes if _writes_below(prefix, each)]
            if found:
                rule_writes[name] = found
        if not self._delete_checks:
            writes = [each for each in writes if isinstance(each, KeyWrite)]
        return writes, rule_writes

    async def _is_store_empty(self) -> bool:
        return not (await self._store.get_many([]))[1].revision

    async def _refuse_or_replay(
        self, refusal: RequestError, command: bytes, idempotency_key: bytes | None, timeout_s: float
    ) -> Outcome:
        """Raise `refusal`, unless `command` is a retry whose earlier attempt was applied; then return that outcome.

        To find out, this sends an empty transaction with the same idempotency key. If the key was unused, that
        consumes it, so that an attempt still in flight can never be applied.
        """
        if idempotency_key is None or refusal.retryable:
            raise refusal
        principal = split_user(command)[0]
        probe = as_principal(principal, commands.txn([], [], idempotency_key=idempotency_key))
        probe_outcome = await self._send(probe, timeout_s=timeout_s)
        if probe_outcome.status == Status.OK:
            raise refusal
        was_key_used_before = probe_outcome.status == Status.IDEMPOTENCY_MISMATCH
        if not was_key_used_before:
            # The probe itself failed, so the caller gets that failure.
            return probe_outcome

        try:
            earlier_outcome = await self._recall(command)
        except RequestError:
            earlier_outcome = None
        if earlier_outcome is None:
            raise OutcomeUnknown(f"an earlier attempt may have been applied; this retry was refused: {refusal}")
        return earlier_outcome

    # ---------------------------------------------------------------- rules

    async def _check_is_admin(self, name: str, user: str) -> RequestError | None:
        """Return an error unless `user` is an admin: only admins may change the rules of a write-validation plugin.

        If the user loses that permission meanwhile, the state machine rejects the command.
        """
        known = decode_users((await self._store.names()).row).users.get(user)
        if known is not None and known.admin:
            return None
        error = Forbidden(
            f"only an admin may change the keys under {_quoted(self._rule_prefixes[name])}, which hold the rules of "
            f"the check {name!r}; leave them out"
        )
        error.name = user
        error.right = "admin"
        return error

    async def _changes_rules(self, name: str, writes: Sequence[KeyOperation]) -> bool:
        prefix = self._rule_prefixes[name]
        return any(isinstance(each, KeyWrite) for each in writes) or bool(
            (await self._store.range(prefix, end_of(prefix), limit=1, keys_only=True)).rows
        )

    async def _check_rule_change(self, name: str, writes: Sequence[KeyOperation]) -> RequestError | None:
        """Return an error if a check's rules may not be changed this way or now; otherwise None.

        A rule must not have a lease, whose expiry would remove it, and may change only while every member runs the
        check. An unreachable voter does not prevent a delete, so that a bad rule can be removed during an outage. An
        unreachable non-voter prevents nothing.
        """
        puts = [each for each in writes if isinstance(each, KeyWrite)]
        leased = [each.key for each in puts if each.named_lease()]
        if leased:
            message = f"{_quoted(leased[0])} holds a rule of a write check; put it without a lease or time to live"
            return InvalidRequest(message, code="check_refused")

        statuses = await self._store.statuses()
        members = {member["node_id"]: member.get("role") for member in next(iter(statuses.values()))["members"]}
        if not members:
            return Unavailable("cannot confirm yet that all members run the write check; retry")

        voters = [each for each, role in members.items() if role not in ("observer", "learner")]
        required = [each for each in members if (puts and each in voters) or statuses.get(each)]
        lacking = [each for each in required if name not in statuses.get(each, {}).get("write_checks", ())]
        if lacking:
            return Refused(
                f"the rules of the check {name!r} can change only while every member runs that check; these do not, "
                f"or do not answer: {', '.join(lacking)}. Add {name!r} to [write_check] use there, and start them",
                code="check_missing",
            )

        return None

    # ---------------------------------------------------------------- puts and deletes

    async def _check_writes(
        self, user: str, writes: Sequence[KeyOperation], started_at: float, timeout_s: float
    ) -> RequestError | None:
        """Run the validation plugins on each write that they may cover, and return the first refusal, or None."""
        try:
            await self._rules.renew(started_at, timeout_s)
        except asyncio.TimeoutError:
            raise Unavailable("the rules of the write checks could not be read in time; retry") from None

        prefixes = self._rules.prefixes
        deadline = started_at + timeout_s
        validations = []
        for write in writes:
            # The prefixes are sorted and none contains another, so only the last one up to the key can match it.
            may_be_covered = write.is_range() or write.key.startswith(prefixes[bisect_right(prefixes, write.key) - 1])
            if not may_be_covered:
                continue
            if isinstance(write, KeyWrite):
                validations.append(partial(self._check_put, user, write, deadline))
            else:
                validations.append(partial(self._check_delete, user, write, deadline))
        return await _first_refusal(validations)

    async def _check_put(self, user: str, put: KeyWrite, deadline: float) -> RequestError | None:
        """Return the first refusal of a put by the validation plugins that cover its key, or None.

        Taking a lock needs no validation. It puts a claim: a key without data, which is named after its lease.
        """
        key = put.key
        value = put.new_value()
        lease = put.named_lease()
        if value is not None and is_bare_claim(key, value, lease):
            # A put that only looks like a claim must not empty an ordinary key, and make it expire with the lease.
            record, _info = await self._store.get(key, timeout_s=max(0.001, deadline - boottime()))
            if record is None or record.lease == lease:
                return None

        for name, check in self._checks.items():
            holds_rule_of_check = check.rules_prefix and key.startswith(check.rules_prefix)
            is_covered = holds_rule_of_check or key.startswith(self._rules.keys[name])
            if not is_covered:
                continue
            if value is None:
                # The new value is not known until the write is applied, so it cannot be validated.
                return _refusal(name, key, put.unchecked_reason)
            if name in self._rules.broken and self._holds_only_rules(key, key + b"\0"):
                # A plugin whose rules do not load refuses everything, but an admin must be able to correct them.
                continue
            refusal = await self._run_check(name, key, partial(check.check, user, key, value), deadline)
            if refusal:
                return refusal

        return None

    async def _check_delete(self, user: str, delete: KeyOperation, deadline: float) -> RequestError | None:
        """Return the first refusal of a delete by the validation plugins that cover its keys, or None.

        Deleting the plugins' own stored rules needs no validation, and neither does releasing a lock.
        """
        start, end = delete.bounds()
        prefixes_of = self._rules.keys
        covering_checks = [
            name for name in self._delete_checks if any(_writes_below(prefix, delete) for prefix in prefixes_of[name])
        ]
        if not covering_checks or self._holds_only_rules(start, end):
            return None

        may_release_lock = not delete.is_range() and _ENDS_WITH_LEASE_ID.search(start)
        if may_release_lock:
            record, _info = await self._store.get(start)
            releases_lock = record is not None and is_bare_claim(start, record.value, record.lease)
            if releases_lock:
                return None

        for name in covering_checks:
            validate = partial(self._checks[name].check_delete, user, start, end)
            refusal = await self._run_check(name, start, validate, deadline)
            if refusal:
                return refusal

        return None

    def _holds_only_rules(self, start: bytes, end: bytes | None) -> bool:
        return end is not None and any(each <= start and end <= end_of(each) for each in self._rule_prefixes.values())

    async def _run_check(
        self, name: str, key: bytes, validate: Callable[[], Awaitable[str]], deadline: float
    ) -> RequestError | None:
        """Call the validation plugin `name`, whose `validate` returns a reason to refuse the write, or "" to accept.

        Returns None if it accepts. If it refuses, fails or times out, returns the error for the client.
        """
        if name in self._rules.broken:
            return Refused(
                f"write check {name!r} cannot load its rules, so nothing was written; an admin must correct those "
                f"under {_quoted(self._rule_prefixes[name])}",
                code="check_failed",
            )

        try:
            reason = await asyncio.wait_for(validate(), deadline - boottime())
            if not isinstance(reason, str):
                raise TypeError(f'a write check must return a reason or "", not {reason!r}')
        except asyncio.TimeoutError:
            # Other callers' values may have kept the plugin busy, so this error is retryable.
            what = f"write check {name!r} timed out for {_quoted(key)}"
            _logger.warning("%s", what)
            return Unavailable(f"{what}, so nothing was written; retry", code="check_late")
        except Exception:
            what = f"write check {name!r} failed for {_quoted(key)}"
            _logger.exception("%s", what)
            return Refused(f"{what}, so nothing was written; see the node's log", code="check_failed")

        return _refusal(name, key, reason) if reason else None


async def _first_refusal(validations: Sequence[Callable[[], Awaitable[RequestError | None]]]) -> RequestError | None:
    """Run the validations in concurrent batches, and return the first refusal, or None."""
    if len(validations) == 1:
        # A single validation does not need the task that `gather` would create.
        return await validations[0]()

    for batch_start in range(0, len(validations), CONCURRENT_PUTS_MAX):
        batch = validations[batch_start : batch_start + CONCURRENT_PUTS_MAX]
        for refusal in await asyncio.gather(*(validate() for validate in batch)):
            if refusal:
                return refusal
    return None


def _refusal(name: str, key: bytes, reason: str) -> InvalidRequest:
    reason = reason[:REASON_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
    return InvalidRequest(f"the check {name!r} refuses {_quoted(key)}: {reason}", code="check_refused")


def _writes_below(prefix: bytes, write: KeyOperation) -> bool:
    """Return whether a write may set or delete a key that begins with `prefix`."""
    start, end = write.bounds()
    return start.startswith(prefix) or (start < prefix and (end is None or end > prefix))


def _quoted(key: bytes) -> str:
    return repr(key[:200].decode(errors="backslashreplace"))

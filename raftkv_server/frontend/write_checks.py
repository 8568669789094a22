"""Runs the selected write checks before a worker's store proposes a command.

    checks = WriteChecks(store, {"schema": SchemaCheck(store, settings)}, recall, timeout_s=5.0)
    store.propose = checks.propose

This is below `LimitedStore`, which open listeners and plugins' routes pass by. DESIGN.md has the reasons.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

import msgpack

from raftkv_core import commands
from raftkv_core.commands import Op, Outcome, Status
from raftkv_core.commands.principal import PRINCIPAL_HEAD, PRINCIPAL_OFFSET, as_principal, split_user, user_of
from raftkv_core.commands.sequence_numbers import SEQUENCED_HEAD
from raftkv_core.errors import InvalidRequest, OutcomeUnknown, Refused, RequestError, Unavailable
from raftkv_core.interfaces.extensions import WriteCheck
from raftkv_core.interfaces.transport import Store
from raftkv_server._util.pause_detector import boottime
from raftkv_server.auth import Forbidden
from raftkv_server.auth.required_rights import key_of_put
from raftkv_server.frontend.check_rules import CheckRules
from raftkv_server.fsm.parts import DELETES, PUTS, leaves_nothing, operations_of
from raftkv_server.fsm.users import decode_users
from raftkv_server.locks.layout import end_of, is_bare_claim

__all__ = ["WriteChecks"]

REASON_CHARACTERS_MAX: Final = 1_000
CONCURRENT_PUTS_MAX: Final = 64
"""The puts of one transaction that are checked at the same time."""

_WITHOUT_VALUE: Final = {
    Op.ADD: "add cannot be checked; put the new number, with a condition on the key's revision",
    Op.PUT_KEEPING: "a put that keeps the value (ignore_value) cannot be checked; send the value too",
}
"""The reasons to refuse operations whose value only apply knows."""

_logger = logging.getLogger("raftkv.transport")


class WriteChecks:
    """The checks of one worker, by name. Use it only on the event loop's thread."""

    def __init__(
        self,
        store: Store,
        checks: Mapping[str, WriteCheck],
        recall: Callable[[bytes], Awaitable[Outcome | None]],
        *,
        timeout_s: float,
    ) -> None:
        """`recall` is the node's function of that name. Raises PluginError for a check with unusable prefixes."""
        self._store = store
        self._propose = store.propose
        self._checks = checks
        self._recall = recall
        self._timeout_s = timeout_s
        self._rules = CheckRules(store, checks)
        self._rule_prefixes = {name: check.rules_prefix for name, check in checks.items() if check.rules_prefix}

    async def close(self) -> None:
        self._rules.close()
        for check in self._checks.values():
            await check.close()

    def propose(self, command: bytes, *, timeout_s: float | None = None) -> Coroutine[Any, Any, Outcome]:
        """Implement `Store.propose`. A plain put that no check concerns is not decoded, and gets no coroutine."""
        key = key_of_put(command[PRINCIPAL_OFFSET + command[3] :] if command[:3] == PRINCIPAL_HEAD else command)
        rules = self._rules
        prefixes = rules.prefixes
        if key and not key.startswith(prefixes[bisect_right(prefixes, key) - 1]) and boottime() < rules.renew_at:
            return self._propose(command, timeout_s=timeout_s)
        return self._check_and_propose(command, self._timeout_s if timeout_s is None else timeout_s)

    async def _check_and_propose(self, command: bytes, timeout_s: float) -> Outcome:
        began = boottime()
        principal, inner = split_user(command)
        try:
            decoded = msgpack.unpackb(inner.removeprefix(SEQUENCED_HEAD), use_list=False)
            operations = operations_of(decoded)
            puts = [each for each in operations if each[0] in PUTS]
            rule_writes = {
                name: found
                for name, prefix in self._rule_prefixes.items()
                if (found := [each for each in operations if _writes_below(prefix, each)])
            }
        except (ValueError, TypeError, LookupError, AttributeError, RecursionError, msgpack.UnpackException) as error:
            raise InvalidRequest("malformed command", code="malformed") from error
        try:
            refusal = None
            for name, writes in rule_writes.items():
                if principal and refusal is None:
                    refusal = await self._refuse_user(name, user_of(principal))
                refusal = refusal or await self._refuse_rules(name, writes)
            if puts and refusal is None:
                refusal = await self._refuse_puts(user_of(principal), puts, began, timeout_s)
        except asyncio.TimeoutError:
            raise Unavailable("the rules of the write checks could not be read in time; retry") from None
        except Refused as error:  # a check has failed to use its rules
            refusal = error
        if refusal is not None and not (leaves_nothing(decoded) and await self._is_empty()):
            return await self._refuse(refusal, command, decoded[1], timeout_s)
        spent_s = int((boottime() - began) * 10) / 10  # only commands with equal timeouts are sent together
        outcome = await self._propose(command, timeout_s=timeout_s - spent_s)
        if outcome.status == Status.OK and any(each[0] in PUTS for found in rule_writes.values() for each in found):
            await self._rules.spread()
        return outcome

    async def _is_empty(self) -> bool:
        return not (await self._store.get_many([]))[1].revision

    async def _refuse(self, refusal: RequestError, command: bytes, key: bytes | None, timeout_s: float) -> Outcome:
        """Raise the refusal once it is true of every attempt with this idempotency key, or answer for an attempt that
        was applied. An empty transaction uses the key up, so an attempt that is still under way is never applied."""
        if key is None:
            raise refusal
        empty = as_principal(split_user(command)[0], commands.txn([], [], idempotency_key=key))
        outcome = await self._propose(empty, timeout_s=timeout_s)
        if outcome.status == Status.OK:
            raise refusal
        if outcome.status != Status.IDEMPOTENCY_MISMATCH:
            return outcome
        try:
            remembered = await self._recall(command)
        except RequestError:
            remembered = None
        if remembered is None:
            raise OutcomeUnknown(f"an earlier attempt may have been applied; this one was not: {refusal}")
        return remembered

    # ---------------------------------------------------------------- rules

    async def _refuse_user(self, name: str, user: str) -> RequestError | None:
        """Only admins change rules. If the user has lost that right since, apply refuses the command."""
        known = decode_users((await self._store.names()).row)[1].get(user)
        if known is not None and known.admin:
            return None
        error = Forbidden(
            f"only an admin may change the keys under {_quoted(self._rule_prefixes[name])}, which hold the rules of "
            f"the check {name!r}; leave them out"
        )
        error.name, error.right = user, "admin"
        return error

    async def _refuse_rules(self, name: str, writes: Sequence[Any]) -> RequestError | None:
        """A rule has no lease, whose end would remove it, and changes only while every member runs the check. A
        member that is away does not prevent a delete, as a wrong rule must not outlast an outage."""
        puts = [each for each in writes if each[0] in PUTS]
        if leased := [each[1] for each in puts if each[0] != Op.ADD and each[3]]:
            message = f"{_quoted(leased[0])} holds a rule of a write check; put it without a lease or time to live"
            return InvalidRequest(message, code="check_refused")
        prefix = self._rule_prefixes[name]
        if not puts and not (await self._store.range(prefix, end_of(prefix), limit=1, keys_only=True)).rows:
            return None
        statuses = await self._store.statuses()
        members = [member["node_id"] for member in next(iter(statuses.values()))["members"]]
        asked = [each for each in members if puts or statuses.get(each)]
        if lacking := [each for each in asked if name not in statuses.get(each, {}).get("write_checks", ())]:
            return Refused(
                f"the rules of the check {name!r} can change only while every member runs that check; these do not, "
                f"or do not answer: {', '.join(lacking)}. Add {name!r} to [write_check] use there, and start them",
                code="check_missing",
            )
        return None

    # ---------------------------------------------------------------- puts

    async def _refuse_puts(
        self, user: str, puts: Sequence[Any], began: float, timeout_s: float
    ) -> RequestError | None:
        if began >= self._rules.renew_at:
            await self._rules.renew(began, timeout_s)
        prefixes = self._rules.prefixes
        puts = [each for each in puts if each[1].startswith(prefixes[bisect_right(prefixes, each[1]) - 1])]
        if not puts:
            return None
        deadline = began + timeout_s
        refusal = await self._judge_all(user, puts, deadline)
        if refusal is not None and refusal.code == "check_refused":  # perhaps by a rule that was just removed
            await self._rules.read_since(began, deadline - boottime())
            if self._rules.prefixes is not prefixes:
                return await self._refuse_puts(user, puts, began, timeout_s)
        return refusal

    async def _judge_all(self, user: str, puts: Sequence[Any], deadline: float) -> RequestError | None:
        """Return the first refusal."""
        if len(puts) == 1:
            return await self._judge(user, puts[0], deadline)
        for at in range(0, len(puts), CONCURRENT_PUTS_MAX):
            some = [self._judge(user, each, deadline) for each in puts[at : at + CONCURRENT_PUTS_MAX]]
            if refusal := next(filter(None, await asyncio.gather(*some)), None):
                return refusal
        return None

    async def _judge(self, user: str, put: Sequence[Any], deadline: float) -> RequestError | None:
        op, key, value, *rest = put
        has_value = op != Op.ADD and value is not None
        if has_value and is_bare_claim(key, value, rest[0] or 0):
            return None
        for name, check in self._checks.items():
            if not key.startswith(check.prefixes) and not (check.rules_prefix and key.startswith(check.rules_prefix)):
                continue
            try:
                if has_value:
                    reason = await asyncio.wait_for(check.check(user, key, value), deadline - boottime())
                else:
                    reason = _WITHOUT_VALUE[op]
                if not isinstance(reason, str):
                    raise TypeError(f'check() must return a reason or "", not {reason!r}')
            except Exception as error:
                is_late = isinstance(error, asyncio.TimeoutError)
                what = f"the check {name!r} {'did not answer in time' if is_late else 'failed'} for {_quoted(key)}"
                _logger.error("%s", what, exc_info=None if is_late else error)
                return Refused(f"{what}, so nothing was written; see the node's log", code="check_failed")
            if reason:
                reason = reason[:REASON_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
                return InvalidRequest(f"the check {name!r} refuses {_quoted(key)}: {reason}", code="check_refused")
        return None


def _writes_below(prefix: bytes, operation: Sequence[Any]) -> bool:
    """Return whether an operation may set or delete a key that begins with `prefix`."""
    if operation[0] in DELETES and (end := operation[2]) is not None and operation[1] < prefix:
        return bool(not end or end > prefix)
    return (operation[0] in PUTS or operation[0] in DELETES) and bool(operation[1].startswith(prefix))


def _quoted(key: bytes) -> str:
    return repr(key[:200].decode(errors="backslashreplace"))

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

_ENDS_WITH_LEASE: Final = re.compile(rb"/[0-9a-f]{1,16}\Z")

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
        """Run the validation plugins on a command, and propose it if they accept it."""
        began = boottime()
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        user = user_of(split_user(command.head)[0])
        sent = command.head + command.data
        writes, rule_writes = self._writes_of(command)

        # Changes of the checks' own rules have extra conditions, and must reach all workers before they return.
        refusal = None
        changes_rules = False
        for name, its_writes in rule_writes.items():
            if user and refusal is None:
                refusal = await self._refuse_user(name, user)
            if refusal is None and await self._changes_rules(name, its_writes):
                refusal = await self._refuse_rules(name, its_writes)
                changes_rules = True

        if writes and refusal is None:
            refusal = await self._refuse_writes(user, writes, began, timeout_s)

        # etcd's transport makes an empty store's first revision with a key that it deletes again. Let that pass.
        if refusal is not None and not (is_put_then_delete(command.operation) and await self._is_empty()):
            return await self._refuse(refusal, sent, command.idempotency_key, timeout_s)

        # Round down to tenths of a second, because only commands with equal timeouts are sent together.
        spent_s = int((boottime() - began) * 10) / 10
        outcome = await self._send(sent, timeout_s=timeout_s - spent_s)
        if outcome.status == Status.OK and changes_rules:
            await self._rules.spread()
        return outcome

    async def preview(self, command: Command, timeout_s: float | None) -> list[str]:
        """Run the validation plugins (write checks) on `command` without proposing it, and return their names.

        Raises RequestError if a plugin rejects the command.
        """
        user = user_of(split_user(command.head)[0])
        writes = self._writes_of(command)[0]
        refusal = await self._refuse_writes(user, writes, boottime(), timeout_s or self._timeout_s)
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

    async def _is_empty(self) -> bool:
        return not (await self._store.get_many([]))[1].revision

    async def _refuse(self, refusal: RequestError, command: bytes, key: bytes | None, timeout_s: float) -> Outcome:
        """Reject a command for good, or return the result of an earlier attempt that was applied.

        An empty transaction first consumes the idempotency key, so that an attempt still in flight can never be
        applied.
        """
        if key is None or refusal.retryable:
            raise refusal
        empty = as_principal(split_user(command)[0], commands.txn([], [], idempotency_key=key))
        outcome = await self._send(empty, timeout_s=timeout_s)
        if outcome.status == Status.OK:
            raise refusal
        if outcome.status != Status.IDEMPOTENCY_MISMATCH:
            return outcome

        try:
            remembered = await self._recall(command)
        except RequestError:
            remembered = None

        if remembered is None:
            raise OutcomeUnknown(f"an earlier attempt may have been applied; this retry was refused: {refusal}")
        return remembered

    # ---------------------------------------------------------------- rules

    async def _refuse_user(self, name: str, user: str) -> RequestError | None:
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

    async def _refuse_rules(self, name: str, writes: Sequence[KeyOperation]) -> RequestError | None:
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

    async def _refuse_writes(
        self, user: str, writes: Sequence[KeyOperation], began: float, timeout_s: float
    ) -> RequestError | None:
        """Run the write checks on each write, and return the first rejection, or None."""
        try:
            await self._rules.renew(began, timeout_s)
        except asyncio.TimeoutError:
            raise Unavailable("the rules of the write checks could not be read in time; retry") from None

        prefixes = self._rules.prefixes
        deadline = began + timeout_s
        validations = []
        for write in writes:
            is_covered = write.is_range() or write.key.startswith(prefixes[bisect_right(prefixes, write.key) - 1])
            if not is_covered:
                continue
            if isinstance(write, KeyWrite):
                validations.append(partial(self._check_put, user, write, deadline))
            else:
                validations.append(partial(self._check_delete, user, write, deadline))

        if len(validations) == 1:
            return await validations[0]()

        for at in range(0, len(validations), CONCURRENT_PUTS_MAX):
            some = [validate() for validate in validations[at : at + CONCURRENT_PUTS_MAX]]
            refusal = next(filter(None, await asyncio.gather(*some)), None)
            if refusal:
                return refusal

        return None

    async def _check_put(self, user: str, put: KeyWrite, deadline: float) -> RequestError | None:
        """Return the first refusal of a put by the checks that cover its key. A lock's claim needs no check."""
        key = put.key
        value = put.new_value()
        lease = put.named_lease()
        if value is not None and is_bare_claim(key, value, lease):
            record, _info = await self._store.get(key, timeout_s=max(0.001, deadline - boottime()))
            if record is None or record.lease == lease:  # any other key would be emptied, and expire with the lease
                return None

        for name, check in self._checks.items():
            is_its_rule = check.rules_prefix and key.startswith(check.rules_prefix)
            if not (is_its_rule or key.startswith(self._rules.keys[name])):
                continue
            if value is None:
                return _refusal(name, key, put.unchecked_reason)
            if name in self._rules.broken and self._holds_only_rules(key, key + b"\0"):
                continue  # so that an admin can correct the broken rule
            refusal = await self._run_check(name, key, partial(check.check, user, key, value), deadline)
            if refusal:
                return refusal

        return None

    async def _check_delete(self, user: str, delete: KeyOperation, deadline: float) -> RequestError | None:
        """Return the first refusal of a delete by the checks that cover it. A lock's release needs no check."""
        start, end = delete.bounds()
        keys = self._rules.keys
        names = [name for name in self._delete_checks if any(_writes_below(each, delete) for each in keys[name])]
        if not names or self._holds_only_rules(start, end):
            return None

        if not delete.is_range() and _ENDS_WITH_LEASE.search(start):  # it may be the release of a lock
            record, _info = await self._store.get(start)
            if record is not None and is_bare_claim(start, record.value, record.lease):
                return None

        for name in names:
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
        """Call one check. Returns its refusal, an error if it failed or timed out, or None."""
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
        except asyncio.TimeoutError:  # perhaps because of other callers' values
            what = f"write check {name!r} timed out for {_quoted(key)}"
            _logger.warning("%s", what)
            return Unavailable(f"{what}, so nothing was written; retry", code="check_late")
        except Exception:
            what = f"write check {name!r} failed for {_quoted(key)}"
            _logger.exception("%s", what)
            return Refused(f"{what}, so nothing was written; see the node's log", code="check_failed")

        return _refusal(name, key, reason) if reason else None


def _refusal(name: str, key: bytes, reason: str) -> InvalidRequest:
    reason = reason[:REASON_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
    return InvalidRequest(f"the check {name!r} refuses {_quoted(key)}: {reason}", code="check_refused")


def _writes_below(prefix: bytes, write: KeyOperation) -> bool:
    """Return whether a write may set or delete a key that begins with `prefix`."""
    start, end = write.bounds()
    return start.startswith(prefix) or (start < prefix and (end is None or end > prefix))


def _quoted(key: bytes) -> str:
    return repr(key[:200].decode(errors="backslashreplace"))

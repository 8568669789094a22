"""Runs the authentication plugins (sign-ins), which map external credentials to users."""

from __future__ import annotations

import asyncio
import logging
import shlex
from collections.abc import Coroutine, Mapping, Sequence, Set
from contextlib import suppress
from inspect import iscoroutinefunction
from time import gmtime, strftime, time
from typing import Any, Final

from raftkv_core.errors import InvalidRequest, RaftkvError, RequestError, Unavailable
from raftkv_core.interfaces.extensions import SignedIn, SignIn
from raftkv_core.interfaces.transport import Finding, Store
from raftkv_server._util.pause_detector import boottime
from raftkv_server._util.resolved_config import node_registry, own_config
from raftkv_server.auth.async_sign_in import AsyncSignInCache
from raftkv_server.auth.caller_permissions import Unauthorized
from raftkv_server.auth.token_format import UNKNOWN_TOKEN

__all__ = ["EXPIRES_MAX_S", "SignInRunner", "require_unexpired", "selected_sign_ins"]

RETRY_FIRST_S: Final = 1.0
RETRY_MAX_S: Final = 60.0
RECOVERED_S: Final = 30.0
"""A failed authentication plugin is reported to `raftkv doctor` until its next `run` has lasted this long."""
FAULT_LOG_INTERVAL_S: Final = 10.0
"""Minimum time between logged plugin exceptions, so that unauthenticated clients cannot flood the log."""
CREDENTIAL_BYTES_MAX: Final = 16 << 10
"""Maximum credential size passed to a plugin.

Any user can send megabytes to etcd's login, and parsing those stalls the worker.
"""
PERSON_CHARACTERS_MAX: Final = 180
EXPIRES_MAX_S: Final = 253_402_300_799
"""The end of the year 9999, beyond which clients cannot show a date."""

_logger = logging.getLogger("raftkv.sign_in")


def selected_sign_ins() -> dict[str, SignIn]:
    """Instantiate this node's configured authentication plugins, by name. Raises ConfigError."""
    config = own_config()
    if config is None or "sign_in" not in config.extensions:
        return {}
    registry = node_registry(config.disabled)
    selected = config.extensions_of("sign_in", registry)
    return {plugin.name: registry.load(plugin)(settings) for plugin, settings in selected}


def require_unexpired(identity: SignedIn) -> SignedIn:
    if not identity.expires_s > time():
        end = strftime("%Y-%m-%d %H:%M:%S", gmtime(max(0, identity.expires_s)))
        raise Unauthorized(f"the token has expired, at {end} UTC; get a new one from its issuer")
    return identity


class SignInRunner:
    """Tries each authentication plugin in order, and keeps their background tasks running."""

    def __init__(self, store: Store, sign_ins: Mapping[str, SignIn]) -> None:
        self._store = store
        self._sign_ins = sign_ins
        self._trusted_issuers = {name: each.trusted_issuers for name, each in sign_ins.items()}
        self._quiet_until = 0.0
        self._async_wrappers = {
            name: AsyncSignInCache(name, each.identify, self.log_fault)
            for name, each in sign_ins.items()
            if iscoroutinefunction(each.identify)
        }

    def identify(self, credential: bytes) -> SignedIn:
        """Return the identity, perhaps expired, from the first authentication plugin that recognizes the credential.

        Raises Unauthorized for an unknown or rejected credential, and Unavailable if a plugin cannot decide yet.
        """
        if self._sign_ins and len(credential) > CREDENTIAL_BYTES_MAX:
            raise Unauthorized(f"the token has over {CREDENTIAL_BYTES_MAX} bytes; get a shorter one from its issuer")
        for name, sign_in in self._sign_ins.items():
            # An asynchronous plugin is called through a wrapper that caches its results.
            plugin = self._async_wrappers.get(name, sign_in)
            try:
                identity: Any = plugin.identify(credential)
                if identity is not None:
                    return self._sanitize_identity(name, identity)
            except Unavailable:
                raise
            except InvalidRequest as rejection:
                raise Unauthorized(str(rejection)) from None
            except Exception as plugin_bug:
                # The details go only to the log, and the client gets a generic message.
                client_message = self.log_fault(name)
                raise Unauthorized(client_message) from plugin_bug

        raise self.unknown_token_error()

    def _sanitize_identity(self, plugin_name: str, identity: SignedIn) -> SignedIn:
        """Bring a plugin's result within RaftKV's limits. An undeclared issuer is replaced by the plugin's name."""
        person = str(identity.person)[:PERSON_CHARACTERS_MAX].encode(errors="replace").decode()
        expires_s = min(identity.expires_s, EXPIRES_MAX_S)
        exchange_s = max(0, identity.exchange_s)
        issuer = identity.issuer if identity.issuer in self._trusted_issuers[plugin_name] else plugin_name
        return SignedIn(str(identity.name), expires_s, person=person, exchange_s=exchange_s, issuer=issuer)

    def log_fault(self, name: str) -> str:
        if boottime() >= self._quiet_until:
            self._quiet_until = boottime() + FAULT_LOG_INTERVAL_S
            _logger.exception("sign-in plugin %s failed", name)
        return f"the sign-in {name} failed; the node's log has the cause"

    def pending_queries(self) -> list[asyncio.Task[None]]:
        """Return the running tasks that verify credentials with an external issuer."""
        return [task for each in self._async_wrappers.values() for task in each.pending_queries.values()]

    def unknown_token_error(self) -> Unauthorized:
        """Build the error for a credential that no plugin recognizes."""
        return Unauthorized(UNKNOWN_TOKEN + "".join(f", also to the sign-in {name}" for name in self._sign_ins))

    async def report_untrusted_issuers(self, issuers: Set[str]) -> None:
        """Report to `raftkv doctor` the issuers with stored tokens that this node no longer trusts."""
        trusted = {*self._trusted_issuers}.union(*self._trusted_issuers.values())
        findings = [
            Finding(
                "issuer_gone",
                "warning",
                f"exchanged tokens of the issuer {issuer} are still valid, but this node does not trust that issuer",
                "If you have removed the issuer on purpose, revoke its tokens",
                f"raftkv token revoke --issuer {shlex.quote(issuer)}",
            )
            for issuer in sorted(issuers - trusted)
        ]
        await self._store.tell_findings("issuers", findings)

    def background_work(self) -> list[Coroutine[Any, Any, None]]:
        """Return one coroutine per authentication plugin that keeps its background work running."""
        return [self._keep_running(name, sign_in) for name, sign_in in self._sign_ins.items()]

    async def _keep_running(self, name: str, sign_in: SignIn) -> None:
        """Run an authentication plugin's background task, and restart it with exponential backoff whenever it fails.

        A failure is reported as a health warning (finding), which is cleared once a run has lasted long enough.
        """
        backoff_s = RETRY_FIRST_S
        while True:
            recovery_timer = asyncio.ensure_future(self._clear_finding_after_delay(name))
            try:
                await sign_in.run()
                # Even if the task ends normally, the warning about an earlier failure must still be cleared.
                await recovery_timer
                return
            except Exception as error:
                is_expected = isinstance(error, RaftkvError)
                reason = str(error) if is_expected else type(error).__name__
                _logger.error("sign-in plugin %s failed: %s", name, reason, exc_info=not is_expected)
            finally:
                ran_long_enough = recovery_timer.done()
                recovery_timer.cancel()

            if ran_long_enough:
                backoff_s = RETRY_FIRST_S
            remedy = f"It retries by itself, and may refuse valid tokens meanwhile. Check [sign_in.{name}]"
            summary = f"sign-in plugin {name} failed: {reason}"
            await self._report_findings(name, [Finding("sign_in_failed", "warning", summary, remedy)])
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, RETRY_MAX_S)

    async def _clear_finding_after_delay(self, name: str) -> None:
        await asyncio.sleep(RECOVERED_S)
        await self._report_findings(name, [])

    async def _report_findings(self, name: str, findings: Sequence[Finding]) -> None:
        # If the node is down, it loses its findings anyway.
        with suppress(RequestError):
            await self._store.tell_findings(f"sign_in.{name}", findings)

"""The suites for services and sign-ins pass good ones, and name the fault of each broken one."""

import asyncio
import time
from contextlib import suppress

import pytest

from raftkv_core import InvalidRequest, ServicePlugin, SignedIn, SignIn, SignInPlugin, commands
from raftkv_core.errors import RequestError
from raftkv_testing.service import ServiceContract
from raftkv_testing.sign_in import SignInContract

FAULT = [""]


async def service(store, _settings):
    [fault] = FAULT
    if fault == "leaves a task":
        service.task = asyncio.ensure_future(asyncio.Event().wait())
    if fault == "needs an empty store" and store.value(b"job") == b"waiting" and store.value(b"seen"):
        raise AssertionError("seen before")
    while True:
        try:
            await store.propose(commands.put(b"seen", b"1"))
        except RequestError:
            if fault == "spins":
                continue
            raise
        await store.tell_figures("other" if fault == "other name" else "mine", {"runs": 1})
        await store.propose(commands.put(b"job", b"done"))
        if fault == "returns":
            return
        with suppress(*[asyncio.CancelledError] * (fault == "ignores cancellation")):
            await asyncio.Event().wait()
        await asyncio.Event().wait()


class Badges(SignIn):
    """Accepts what it has issued."""

    issued = {}  # noqa: RUF012 - shared with the contract class

    def __init__(self, settings):
        pass

    def identify(self, credential):
        [fault] = FAULT
        end_s = self.issued.get(credential)
        if fault == "blocks":
            time.sleep(0)
        if fault == "checks a prefix" and credential.startswith(b"badge"):
            end_s = time.time() + 1
        if end_s is None and fault in ("quotes", "raises"):
            raise InvalidRequest(credential.decode("latin-1")) if fault == "quotes" else AssertionError("raised")
        return end_s and SignedIn("deploy", time.time() + 9_999 if fault == "never ends" else end_s)


class Services(ServiceContract):
    plugin = ServicePlugin("mine", f"{__name__}:service")

    def arrange(self, store):
        store.put(b"job", b"waiting")

    def has_worked(self, store):
        return store.value(b"job") == b"done"


class SignIns(SignInContract):
    plugin = SignInPlugin("mine", f"{__name__}:Badges")
    name = "deploy"

    def credential(self, expires_s):
        badge = b"badge-of-deploy-until-%d" % expires_s
        Badges.issued.clear()
        Badges.issued[badge] = expires_s
        return badge


class TestGoodService(Services):
    pass


class TestGoodSignIn(SignIns):
    pass


@pytest.mark.parametrize(
    ("contract", "fault", "test", "message"),
    [
        (Services, "returns", "it_works_and_stops_when_cancelled", "the service returned"),
        (Services, "leaves a task", "it_works_and_stops_when_cancelled", "the plugin's tasks"),
        (Services, "ignores cancellation", "it_works_and_stops_when_cancelled", "after cancellation"),
        (Services, "needs an empty store", "it_works_again_after_a_restart", "seen before"),
        (Services, "spins", "it_waits_or_raises_while_the_store_is_away", "need a backoff"),
        (Services, "other name", "it_publishes_under_its_own_name", "another name"),
        (SignIns, "blocks", "a_credential_gives_its_name_until_it_ends", "blocks the worker"),
        (SignIns, "never ends", "a_credential_gives_its_name_until_it_ends", "wrong expiry time"),
        (SignIns, "never ends", "an_expired_credential_gives_nothing", "expired credential accepted"),
        (SignIns, "checks a prefix", "foreign_and_damaged_credentials_are_refused", "wrongly accepted"),
        (SignIns, "raises", "foreign_and_damaged_credentials_are_refused", "raised"),
        (SignIns, "quotes", "foreign_and_damaged_credentials_are_refused", "quotes the credential"),
    ],
)
def test_contract_catches_each_planted_fault(contract, fault, test, message, monkeypatch):
    """The test that is meant for it fails, and says why."""
    monkeypatch.setitem(globals(), "FAULT", [fault])
    suite = contract()
    if fault in ("leaves a task", "ignores cancellation"):  # found by waiting in vain
        suite.deadline_s = 1.0
    with pytest.raises(AssertionError, match=message):
        getattr(suite, f"test_{test}")()

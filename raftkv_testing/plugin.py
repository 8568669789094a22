"""The pytest plugin of the contract suites. Load it in the `conftest.py` next to a plugin's tests:

    pytest_plugins = ["raftkv_testing.plugin"]

Failures of the suites then show the values that they compared. At the end of a run, it lists what each contract class
claims, because capabilities that are not claimed are not tested:

    ============================== contracts ==============================
    TestMine (tests/test_contract.py): storage 'mine'
      claimed      durable
      not claimed  shared_readers: 9 tests do not apply

For a consensus engine that is not `simulatable`, it also lists each promise that applies but was NOT CHECKED. For a
storage engine, it lists power losses that could not be simulated, and for a transport, untested security rules.

The name of a capability selects its tests: `pytest -k durable`.
"""

from __future__ import annotations

from typing import Any, Final

import pytest

__all__: list[str] = []

_SENT: Final = "raftkv_contracts"
_REGISTERED: Final = "raftkv-contracts"


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Contracts(config), _REGISTERED)


class Contracts:
    """A pytest plugin that collects a run's contract test classes, to list their capabilities in the summary.

    Under xdist, the workers find the classes and send them to the main process.
    """

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._found: dict[str, list[str]] = {}

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        """Describe a contract class at its first test, and let `-k` select a test by the capabilities it needs."""
        parent = item.getparent(pytest.Class)
        if parent is not None and parent.nodeid not in self._found and _is_contract(parent.obj):
            path, _, name = parent.nodeid.partition("::")
            self._found[parent.nodeid] = _summarize_contract(parent.obj, f"{name} ({path})")
        item.extra_keyword_matches.update(getattr(getattr(item, "function", None), "needs_capabilities", ()))

    def pytest_runtest_teardown(self, item: pytest.Item) -> None:
        parent = item.getparent(pytest.Class)
        unchecked = getattr(getattr(item, "instance", None), "unchecked", "")
        if unchecked and parent is not None and parent.nodeid in self._found:
            self._found[parent.nodeid].append(f"  NOT CHECKED  {unchecked}")

    def pytest_sessionfinish(self) -> None:
        if hasattr(self._config, "workeroutput"):
            self._config.workeroutput[_SENT] = self._found

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        for nodeid, lines in getattr(node, "workeroutput", {}).get(_SENT, {}).items():
            self._found.setdefault(nodeid, []).extend(lines)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._found:
            terminalreporter.section("contracts")
        for nodeid in sorted(self._found):
            for line in dict.fromkeys(self._found[nodeid]):
                terminalreporter.write_line(line)


def _is_contract(found: Any) -> bool:
    """Recognise contract classes by the attributes that all kits share."""
    return all(hasattr(found, name) for name in ("plugin", "capabilities", "capabilities_known"))


def _summarize_contract(contract: Any, where: str) -> list[str]:
    """Return the summary lines for one contract test class: what its plugin claims, and what is untested."""
    claimed = contract.capabilities()
    plugin = contract.plugin
    lines = [f"{where}: {plugin.kind} '{plugin.name}'"]
    lines += [f"  claimed      {name}" for name in contract.capabilities_known if name in claimed]
    for name in contract.capabilities_known:
        if name not in claimed:
            count = len(_tests_of(contract, name))
            lines.append(f"  not claimed  {name}: {count} {'test does' if count == 1 else 'tests do'} not apply")

    lines += [f"  NOT CHECKED  {promise}" for promise in _unchecked_promises(contract)]
    is_transport_contract = hasattr(contract, "own_operations")
    if is_transport_contract:
        names = ", ".join(operation.name for operation in contract.own_operations)
        lines.append(f"  own_operations: {names or 'none, so operations beyond the claims are not tested'}")
    return lines


def _unchecked_promises(contract: Any) -> list[str]:
    """Return the docstrings of the tests that are left out only because the engine cannot be simulated."""
    claimed = contract.capabilities()
    return [
        " ".join((test.__doc__ or name).split())
        for owner in reversed(contract.__mro__)
        for name, test in vars(owner).items()
        if getattr(test, "needs_capabilities", frozenset()) - claimed == {"simulatable"}
    ]


def _tests_of(contract: type[Any], capability: str) -> set[str]:
    """Return the tests that need the capability."""
    return {
        name
        for owner in contract.__mro__
        for name, test in vars(owner).items()
        if capability in getattr(test, "needs_capabilities", ())
    }

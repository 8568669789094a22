"""The kits' pytest plugin, as a plugin author's run shows it."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.long

CONTRACT = """
from raftkv_core.hookspecs import StoragePlugin
from raftkv_testing.storage import StorageContract

class TestMine(StorageContract):
    plugin = StoragePlugin("mine", "raftkv_storage_memory.memory_storage:MemoryStorage", lambda _settings:
    frozenset())
"""


@pytest.fixture
def author(pytester: pytest.Pytester) -> pytest.Pytester:
    """A folder of tests that uses the kit as the tutorial says, with none of our own settings."""
    pytester.makeconftest('pytest_plugins = ["raftkv_testing.plugin"]')
    return pytester


@pytest.mark.parametrize("options", [(), ("-n", "1")], ids=["one process", "xdist"])
def test_summary_lists_unclaimed_capabilities(author: pytest.Pytester, options: tuple[str, ...]) -> None:
    """The summary lists each contract class's claims, and how many tests do not apply to it."""
    author.makepyfile(CONTRACT)
    result = author.runpytest_subprocess("-k", "test_a_new_store_is_empty", *options)
    result.assert_outcomes(passed=1)
    result.stdout.fnmatch_lines(
        [
            "*= contracts =*",
            "TestMine (test_summary_lists_unclaimed_capabilities.py): storage 'mine'",
            "  not claimed  durable: * tests do not apply",
            "  not claimed  shared_readers: * tests do not apply",
        ]
    )


def test_summary_lists_claimed_capabilities(author: pytest.Pytester) -> None:
    """A claim is listed as one, and its tests are there."""
    author.makepyfile(CONTRACT.replace("frozenset()", 'frozenset({"durable"})'))
    result = author.runpytest_subprocess("--collect-only", "-q")
    result.stdout.fnmatch_lines(["*::TestMine::test_a_killed_writer_leaves_whole_commits", "  claimed      durable"])
    result.stdout.no_fnmatch_line("*not claimed  durable*")


def test_contract_tests_can_be_selected_by_capability_name(author: pytest.Pytester) -> None:
    """The name selects the tests that exist only for engines which claim the capability."""
    author.makepyfile(CONTRACT.replace("frozenset()", 'frozenset({"durable"})'))
    result = author.runpytest_subprocess("--collect-only", "-q", "-k", "durable")
    result.stdout.fnmatch_lines(["*::TestMine::test_a_killed_writer_leaves_whole_commits"])
    result.stdout.no_fnmatch_line("*::TestMine::test_a_new_store_is_empty")


def test_quick_contract_tests_run_first(author: pytest.Pytester) -> None:
    """The author of a broken engine sees a simple failure before the model test spends minutes on shrinking one."""
    author.makepyfile(CONTRACT.replace("frozenset()", 'frozenset({"durable"})'))
    tests = [line for line in author.runpytest_subprocess("--collect-only", "-q").outlines if "::" in line]
    assert tests[0].endswith("::test_a_new_store_is_empty")
    assert tests[-1].endswith("::test_it_agrees_with_a_dictionary")


def test_no_summary_is_printed_without_contract_tests(author: pytest.Pytester) -> None:
    """The plugin prints nothing in a run without contract classes."""
    author.makepyfile("def test_a(): pass")
    author.runpytest_subprocess().stdout.no_fnmatch_line("*= contracts =*")


def test_contract_assertion_failures_show_the_compared_values(author: pytest.Pytester) -> None:
    """An assert inside the kit is shown with what it compared, as one in the author's own tests."""
    author.makepyfile(
        CONTRACT
        + """
    def make(self, directory):
        storage = super().make(directory)
        with storage.write() as txn:
            txn.put("kv", b"left over", b"1")
            txn.commit()
        return storage
"""
    )
    result = author.runpytest_subprocess("-k", "test_a_new_store_is_empty")
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(
        ["E*AssertionError: a new store must have no rows", "E*{'kv': {b'left over': b'1'}} == {}"]
    )


def test_summary_warns_if_a_transport_has_no_custom_operations(author: pytest.Pytester) -> None:
    """Its author would otherwise take a green run for a test of the whole protocol."""
    author.makepyfile(
        """
from raftkv_core.hookspecs import TransportPlugin
from raftkv_testing.transport import Operation, TransportContract

class TestBare(TransportContract):
    plugin = TransportPlugin("mine", load="a:B")

    def connect(self, address, *, credential): ...

class TestMore(TestBare):
    own_operations = (Operation("incr", None, True, print),)
"""
    )
    author.runpytest_subprocess("--collect-only", "-q").stdout.fnmatch_lines(
        ["TestBare *", "  own_operations: none, so * are not tested", "TestMore *", "  own_operations: incr"]
    )


def test_summary_lists_unchecked_guarantees(author: pytest.Pytester) -> None:
    """An engine that is not simulatable gets the tests that need no simulation, and a list of the other promises."""
    author.makepyfile("""
        from raftkv_core import ConsensusPlugin
        from raftkv_testing.consensus import ConsensusContract

        class TestMine(ConsensusContract):
            plugin = ConsensusPlugin("mine", "mine:Mine", lambda _settings: frozenset({"replicated"}))
    """)
    result = author.runpytest_subprocess("--collect-only", "-q")
    result.stdout.fnmatch_lines(["*::test_a_member_that_was_away_catches_up", "  NOT CHECKED  An isolated leader *"])
    result.stdout.no_fnmatch_line("*NOT CHECKED*lease*")


@pytest.mark.parametrize("options", [(), ("-n", "2")], ids=["one process", "xdist"])
def test_summary_reports_when_power_loss_was_not_simulated(author: pytest.Pytester, options: tuple[str, ...]) -> None:
    """The summary says once that an engine that appends with O_DSYNC was not checked against power losses."""
    author.makepyfile(
        direct="""
        import os
        from raftkv_storage_memory import memory_storage

        class MemoryStorage(memory_storage.MemoryStorage):
            def __init__(self, directory, settings):
                os.write(os.open(directory, os.O_CREAT | os.O_WRONLY | os.O_DSYNC), b"row")
        """
    )
    durable = CONTRACT.replace("frozenset()", 'frozenset({"durable"})')
    author.makepyfile(durable.replace("raftkv_storage_memory.memory_storage", "direct"))
    result = author.runpytest_subprocess("-k", "test_power_loss", *options)
    result.assert_outcomes(passed=2)
    assert result.stdout.str().count("  NOT CHECKED  Power losses, because") == 1

"""Common parts of the storage contract: creates the engine under test, and selects its tests.

Tests that need a capability are marked `@needs("durable")`. For an engine that does not claim it, the test does not
exist, instead of being skipped.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, TypeVar, get_args

import msgspec
import pytest

from raftkv_core._util.schema import to_plain, to_typed
from raftkv_core.errors import StorageError
from raftkv_core.hookspecs import StoragePlugin
from raftkv_core.interfaces.storage import TABLES, ReadTransaction, Restore, Storage, StorageCapability
from raftkv_testing.storage_child.roles import Rows, Spec, fill

__all__ = [
    "Rows",
    "StorageKit",
    "assert_activates",
    "assert_rows",
    "contents",
    "fill",
    "needs",
    "quick_folder",
    "raises",
]

Test = TypeVar("Test", bound=Callable[..., Any])


def needs(*capabilities: StorageCapability) -> Callable[[Test], Test]:
    """Mark a test to run only if the engine claims all of these capabilities under the tested settings."""

    def mark(test: Test) -> Test:
        test.needs_capabilities = frozenset(capabilities)  # type: ignore[attr-defined]
        return test

    return mark


class StorageKit:
    """Base class of the storage contract tests; creates the engine under test. See `raftkv_testing.storage`."""

    plugin: ClassVar[StoragePlugin]
    """The descriptor that the plugin registers."""
    settings: ClassVar[Mapping[str, Any]] = {}
    """The table `[storage.<name>]` of a configuration."""

    capabilities_known: ClassVar[tuple[str, ...]] = get_args(StorageCapability)

    def __init_subclass__(cls) -> None:
        """Reject unknown capabilities, and remove the tests of unclaimed ones by setting them to None."""
        if not hasattr(cls, "plugin"):
            # This is a part of the contract, not yet a plugin's test class.
            return
        claimed = cls.capabilities()
        unknown = claimed - set(cls.capabilities_known)
        if unknown:
            raise TypeError(
                f"{cls.__name__} declares unknown capabilities {unknown}; known: {', '.join(cls.capabilities_known)}"
            )

        for name in dir(cls):
            needed: frozenset[str] = getattr(getattr(cls, name), "needs_capabilities", frozenset())
            if not needed <= claimed:
                setattr(cls, name, None)

    @classmethod
    def checked_settings(cls) -> msgspec.Struct:
        """Validate the settings with the plugin's schema, as the core does."""
        settings: msgspec.Struct = to_typed(dict(cls.settings), cls.plugin.settings)
        return settings

    @classmethod
    def capabilities(cls) -> frozenset[StorageCapability]:
        return cls.plugin.capabilities(cls.checked_settings())

    @classmethod
    def engine(cls) -> type[Storage]:
        module, _, name = cls.plugin.load.partition(":")
        found: type[Storage] = getattr(import_module(module), name)
        return found

    def make(self, directory: Path) -> Storage:
        """Open the engine on `directory`. Call it again after closing to reopen."""
        return self.engine()(directory, self.checked_settings())

    def spec(self, directory: Path) -> Spec:
        """Return the specification from which a child process opens this engine."""
        schema = self.plugin.settings
        return Spec(
            self.plugin.load,
            f"{schema.__module__}:{schema.__qualname__}",
            to_plain(dict(self.settings)),
            str(directory),
        )

    @pytest.fixture
    def directory(self, tmp_path: Path) -> Path:
        """The storage's directory, which does not exist yet."""
        return tmp_path / "storage"

    @pytest.fixture
    def storage(self, directory: Path) -> Iterator[Storage]:
        """A new storage. It is closed after the test; the test may close it too."""
        storage = self.make(directory)
        yield storage
        storage.close()


def quick_folder() -> Path:
    """Create a folder, in memory if possible, for tests that sync often without needing durability.

    The caller removes it.
    """
    memory = Path("/dev/shm")  # noqa: S108
    return Path(tempfile.mkdtemp(prefix="raftkv-test-", dir=memory if os.access(memory, os.W_OK) else None))


@contextmanager
def raises(error: type[Exception], rule: str) -> Iterator[None]:
    """Like `pytest.raises`, but a failure names the rule of the contract that requires the error."""
    try:
        yield
    except error:
        return
    except Exception as other:
        raise AssertionError(f"{rule}: {error.__name__} is expected, not {other!r}") from other
    raise AssertionError(f"{rule}: {error.__name__} is expected, but the call succeeded")


def contents(source: Storage | Restore | ReadTransaction) -> Rows:
    """Return all rows of `source` as `{table: {key: value}}`, without empty tables."""
    if isinstance(source, ReadTransaction):
        scanned = {table: dict(source.scan(table)) for table in TABLES}
        return {table: rows for table, rows in scanned.items() if rows}
    with source.read() as txn:
        return contents(txn)


def assert_rows(source: Storage | Restore | ReadTransaction, wanted: Rows, rule: str) -> None:
    """Check that `source` contains exactly the rows `wanted`.

    `rule` states the requirement in the failure message.
    """
    try:
        found = contents(source)
    except StorageError as error:
        raise AssertionError(f"{rule}, but reading fails: {error!r}") from error
    assert found == wanted, rule


def assert_activates(storage: Storage, restore: Restore, wanted: Rows, rule: str) -> None:
    """Check that activating `restore` leaves exactly the rows `wanted`; see `assert_rows`."""
    try:
        restore.activate()
    except StorageError as error:
        raise AssertionError(f"{rule}, but activate fails: {error!r}") from error
    assert_rows(storage, wanted, rule)

"""Runs the transport under test: on a loop in a thread, or in the processes that its command line starts.

Both serve one `MachineStore`, which lives on a loop in this process.
"""

from __future__ import annotations

import asyncio
import io
import os
import signal
import subprocess
import threading
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import msgspec
import uvloop

from raftkv_core._util.schema import to_plain
from raftkv_core.addresses import Address
from raftkv_core.config import Config, LoggingSettings, NodeSettings, Selected
from raftkv_core.hookspecs import Listener, TransportPlugin
from raftkv_core.interfaces.transport import InProcessTransport, Store
from raftkv_server.process import socketdir
from raftkv_server.process.children import PARENT_PID
from raftkv_server.process.datadir import Layout
from raftkv_server.process.launch_commands import RESOLVED
from raftkv_server.rates.messages import Accountant
from raftkv_testing.deployment import wait_for
from raftkv_testing.in_memory_store import MachineStore
from raftkv_testing.listening import listening_addresses
from raftkv_testing.transport.captured_log import captured_debug_log
from raftkv_testing.transport.fake_node import StandInNode
from raftkv_testing.transport.sockets import members, numeric
from raftkv_testing.transport_client import DEADLINE_S, accepts

__all__ = ["Host", "InProcessHost", "ProcessHost", "Refused"]

ResultT = TypeVar("ResultT")

_LOOP_THREAD: Final = "raftkv-kit-loop"
_LOOP_TURNS: Final = 10
"""Event loop iterations that cancelled tasks get to finish."""


class Refused(Exception):
    """The transport did not start. The message is its own error text."""

    def __init__(self, message: str, status: int | None = None, error: BaseException | None = None) -> None:
        super().__init__(message)
        self.status = status
        """Exit status of its process."""
        self.error = error
        """The exception that its `start` raised."""


class Loop:
    """An event loop in a thread, like that of a node."""

    def __init__(self) -> None:
        self._loop = uvloop.new_event_loop()
        self._thread = threading.Thread(target=self._run, name=_LOOP_THREAD, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        self._loop.run_forever()

    def run(self, work: Coroutine[Any, Any, ResultT]) -> ResultT:
        """Run a coroutine on the loop and wait for its result. Raises TimeoutError."""
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result(DEADLINE_S)
        except FutureTimeoutError:
            future.cancel()
            raise TimeoutError(f"{getattr(work, '__qualname__', work)} took more than {DEADLINE_S:g} s") from None

    def call(self, function: Callable[[], ResultT]) -> ResultT:
        """Call a function on the loop."""

        async def run() -> ResultT:
            return function()

        return self.run(run())

    def tasks(self) -> set[asyncio.Task[Any]]:
        """Return all running tasks except the current one."""
        return self.call(lambda: asyncio.all_tasks(self._loop) - {cast(Any, asyncio.current_task())})

    def close(self) -> None:
        """Cancel the remaining tasks, stop the thread, and close the loop."""
        for task in self.tasks():
            self._loop.call_soon_threadsafe(task.cancel)
        self.run(_turns())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive(), "the loop is blocked"
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        with warnings.catch_warnings():
            # Other tests check for resources left open. As errors, these warnings would stop uvloop from closing.
            warnings.simplefilter("ignore", ResourceWarning)
            self._loop.close()


async def _turns() -> None:
    for _ in range(_LOOP_TURNS):
        await asyncio.sleep(0)


class Host(ABC):
    """Base class that starts, stops and inspects the transport under test, and provides its in-memory store."""

    def __init__(self, plugin: TransportPlugin, settings: msgspec.Struct) -> None:
        self.plugin = plugin
        self.settings = settings
        self.listeners: Sequence[Listener] = plugin.listeners(settings)
        self.loop = Loop()
        self.store = self.loop.call(MachineStore)
        self.store.never_held.add("status")  # a worker may ask for it by itself, and tests count the held requests

    @abstractmethod
    def start(self) -> None:
        """Start the transport, and wait until it serves clients. Raises Refused."""

    @abstractmethod
    def stop(self, deadline_s: float) -> None:
        """Stop the transport as the node or the supervisor would; a process uses its own deadline.

        Return when it reports that it has stopped. Raises TimeoutError.
        """

    def finds_store(self) -> bool:
        """Return whether the transport's processes have reconnected to the store."""
        return True

    def pids(self) -> set[int]:
        """Return the processes that the transport runs in."""
        return {os.getpid()}

    @abstractmethod
    def bound(self) -> set[Address]:
        """Return the addresses on which the transport listens now."""

    @abstractmethod
    def left(self) -> list[str]:
        """Describe the tasks or processes that the transport left running."""

    @abstractmethod
    def enable_debug_log(self) -> None:
        """Make `output` include everything that the transport logs, at any level. Call this before `start`."""

    @abstractmethod
    def output(self) -> str:
        """Return the output of the transport's processes."""

    def close(self) -> None:
        """Stop everything, in any state."""
        self.loop.call(self.store.release)
        self.loop.close()


class OnlyStore:
    """A store wrapper that exposes only the protocol's methods, and records a transport's use of other attributes."""

    _METHODS: Final = frozenset(
        name
        for protocol in (Store, Accountant)
        for name in dir(protocol)
        if callable(getattr(protocol, name)) and not name.startswith("_")
    )
    """The permitted methods. `raftkv_server.auth` calls those of `Accountant` on behalf of the transport."""
    checks = None
    """Present because `raftkv_server.auth` looks up a worker's write checks here."""

    def __init__(self, store: MachineStore, misused: list[str]) -> None:
        self.__store = store
        self.__misused = misused
        self.applied_user_changes = store.applied_user_changes
        self.failure_streaks = None
        """`raftkv_server.auth` uses these if the store has them."""

    def __getattr__(self, name: str) -> Any:
        if name in self._METHODS:
            return getattr(self.__store, name)
        self.__misused.append(name)
        raise AttributeError(f"a transport must not use {name!r}: it is not part of the Store interface")


class InProcessHost(Host):
    """Runs the `InProcessTransport` under test on an event loop in a thread of the test process, as a node would."""

    def __init__(self, factory: type[InProcessTransport], plugin: TransportPlugin, settings: msgspec.Struct) -> None:
        super().__init__(plugin, settings)
        self._factory = factory
        self._transport: InProcessTransport | None = None
        self._others: set[Address] = set()
        self._tasks_before: set[asyncio.Task[Any]] = set()
        self._log = io.StringIO()
        self._capturing = ExitStack()
        self.misused: list[str] = []
        """Attributes of the store that the transport tried to use although they are not in the protocol."""

    def start(self) -> None:
        self._others = listening_addresses({os.getpid()})
        self._tasks_before = self.loop.tasks()

        async def start() -> InProcessTransport:
            made = self._factory(cast(Store, OnlyStore(self.store, self.misused)), self.settings)
            await made.start()
            return made

        try:
            self._transport = self.loop.run(start())
        except Exception as error:
            raise Refused(str(error), error=error) from error

    def stop(self, deadline_s: float) -> None:
        transport = self._transport
        self._transport = None
        if transport is not None:
            self.loop.run(transport.stop(deadline_s))
            self.loop.run(_turns())

    def bound(self) -> set[Address]:
        return listening_addresses({os.getpid()}) - self._others

    def left(self) -> list[str]:
        return [f"task {task.get_coro()}" for task in self.loop.tasks() - self._tasks_before]

    def enable_debug_log(self) -> None:
        self._log = self._capturing.enter_context(captured_debug_log(_LOOP_THREAD))

    def output(self) -> str:
        return self._log.getvalue()

    def close(self) -> None:
        if self._transport is not None:
            self.loop.call(self.store.reset)
            with suppress(Exception):  # other tests cover stopping; do not hide an earlier failure
                self.stop(1.0)
        self._capturing.close()
        super().close()


class ProcessHost(Host):
    """Runs the transport under test as a subprocess, connected to a fake node through a real node socket."""

    def __init__(self, plugin: TransportPlugin, settings: msgspec.Struct, folder: Path) -> None:
        super().__init__(plugin, settings)
        folder.mkdir(parents=True, exist_ok=True)
        self._layout = Layout(folder / "data")
        self._layout.run.mkdir(parents=True)
        self._output = folder / "output.log"
        self._process: subprocess.Popen[bytes] | None = None
        self._socket = socketdir.create(self._layout.run)
        self._layout.socket_file.write_text(str(self._socket), encoding="utf-8")
        self._write_config(LoggingSettings())
        self._node = self.loop.call(lambda: StandInNode(self.store))
        self.loop.run(self._node.start(self._socket))
        self.environ = {PARENT_PID: str(os.getpid())}
        """Extra environment variables. `PARENT_PID` makes the transport exit with the tests, even after a kill."""

    def _write_config(self, logging: LoggingSettings) -> None:
        config = Config(
            node=NodeSettings(data_dir=str(self._layout.path)),
            storage=Selected(name="memory"),
            consensus=Selected(name="solo"),
            transports=[Selected(name=self.plugin.name, settings=to_plain(self.settings))],
            logging=logging,
        )
        self._layout.resolved_file.write_bytes(config.to_json())

    def enable_debug_log(self) -> None:
        self._write_config(LoggingSettings(level="debug"))

    def start(self) -> None:
        assert self.plugin.command is not None
        with self._output.open("wb") as output:
            self._process = process = subprocess.Popen(  # noqa: S603 - the plugin's own command
                list(self.plugin.command(self.settings)),
                env={**os.environ, RESOLVED: str(self._layout.resolved_file), **self.environ},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

        wanted = {numeric(Address.parse(listener.bind)) for listener in self.listeners}

        def serves() -> bool:
            status = process.poll()
            if status is not None:
                raise Refused(self.output(), status)
            return wanted <= self.bound() and all(map(accepts, wanted))

        wait_for(serves, f"listening of {self.plugin.name} at each of its listeners", DEADLINE_S)

    def stop(self, deadline_s: float) -> None:  # noqa: ARG002
        if self._process is None:
            return
        self._process.send_signal(signal.SIGTERM)
        try:
            status = self._process.wait(DEADLINE_S)
        except subprocess.TimeoutExpired:
            raise TimeoutError(f"the transport still runs {DEADLINE_S:g} s after SIGTERM") from None
        assert status == 0, f"after SIGTERM the process must exit with status 0, not {status}:\n{self.output()}"

    def finds_store(self) -> bool:
        return self.loop.call(self._node.is_found)

    def pids(self) -> set[int]:
        """Return all processes of the transport, including those that have left its session."""
        return (
            set() if self._process is None else members(self._process.pid, RESOLVED, str(self._layout.resolved_file))
        )

    def bound(self) -> set[Address]:
        return listening_addresses(self.pids())

    def left(self) -> list[str]:
        return [f"process {pid}" for pid in self.pids()]

    def output(self) -> str:
        return self._output.read_text(errors="replace")

    def close(self) -> None:
        try:
            if self._process is not None:
                for pid in self.pids():
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                self._process.wait(DEADLINE_S)
            self.loop.run(self._node.close())
            socketdir.remove(str(self._socket))
        finally:
            super().close()

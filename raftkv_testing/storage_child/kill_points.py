"""Stops processes of the storage contract at every step, and kills them there.

A process that dies leaves only its files. So there is one step for each state of the directory that is visible
between two lines of code, or between two system calls in the standard library. For each step, a process runs in a new
directory, stops at every line, and is killed once its parent sees that state. (The process must not check its own
files: closing one would release its locks on it.)
"""

from __future__ import annotations

import os
import signal
import sys
import sysconfig
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple, NoReturn

import msgspec

from raftkv_core.interfaces.storage import Storage

__all__ = [
    "DIED",
    "Appended",
    "Death",
    "Parent",
    "Process",
    "alone",
    "keep_until_exit",
    "kill_at",
    "stop_before_each_line",
]

DIED: Final = "died without a word"

_READ_WHOLE_BYTES: Final = 1 << 20
"""Larger files are compared by size only; the reserve is one of them."""

_STDLIB: Final = sysconfig.get_path("stdlib")
_KIT: Final = str(Path(__file__).parents[1])
_FILE_CHANGE_EVENTS: Final = frozenset(
    {"open", "os.remove", "os.rename", "os.rmdir", "os.mkdir", "os.truncate", "os.link"}
)
"""Audit events of the standard library before which the process stops."""

_State = dict[str, tuple[int, int]]
"""Size and checksum of each file, by name. Empty if there is no directory."""
_FOLDER: Final = (-1, 0)


# -------------------------------------------------------------------- forks


class Parent:
    """A fork's connection to its parent process."""

    def __init__(self, read_fd: int, write_fd: int) -> None:
        self._read_fd = read_fd
        self._write_fd = write_fd

    def send(self, answer: Any) -> None:
        rest = msgspec.json.encode(answer) + b"\n"
        while rest:
            rest = rest[os.write(self._write_fd, rest) :]

    def send_and_wait(self, answer: Any) -> None:
        self.send(answer)
        if not os.read(self._read_fd, 1):
            os._exit(1)


class Process:
    """Calls `run` in a fork. Its return value is the last message that the fork sends."""

    def __init__(self, run: Callable[[Parent], Any]) -> None:
        read_fd, self._write_fd = os.pipe()
        answers_fd, write_fd = os.pipe()
        self._pid = os.fork()
        if not self._pid:
            os.close(self._write_fd)
            os.close(answers_fd)
            _run_child(Parent(read_fd, write_fd), run)
        os.close(read_fd)
        os.close(write_fd)
        self._answers = os.fdopen(answers_fd, "rb")

    def receive(self) -> Any:
        """Return the next message from the fork."""
        line = self._answers.readline()
        return msgspec.json.decode(line) if line else {"error": DIED}

    def ask(self) -> Any:
        """Let the fork continue, and return its next message."""
        self.resume()
        return self.receive()

    def resume(self) -> None:
        os.write(self._write_fd, b"g")

    def fileno(self) -> int:
        """Return the descriptor on which the fork's messages arrive."""
        return self._answers.fileno()

    def end(self) -> None:
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        os.close(self._write_fd)
        self._answers.close()


def alone(run: Callable[[Parent], Any]) -> Any:
    """Call `run` in a process that then dies without closing anything. Return its result or its error."""
    process = Process(run)
    reported = process.receive()
    process.end()
    return reported


_open_engines: list[Storage] = []


def keep_until_exit(storage: Storage) -> Storage:
    """Keep an engine alive, so that a sync in its destructor does not count as the sync of a commit."""
    _open_engines.append(storage)
    return storage


def _run_child(parent: Parent, run: Callable[[Parent], Any]) -> NoReturn:
    try:
        parent.send(run(parent))
        os._exit(0)
    except BaseException as error:  # noqa: BLE001
        parent.send({"error": type(error).__name__, "message": str(error)})
        os._exit(1)


# -------------------------------------------------------------------- steps


class Appended(NamedTuple):
    """A change on disk that only appended to `file`."""

    file: Path
    from_bytes: int
    to_bytes: int

    def cuts(self) -> list[int]:
        """Return sample file sizes to truncate to, in order to simulate a crash partway through this append."""
        middle = (self.from_bytes + self.to_bytes) // 2
        return sorted({self.from_bytes + 1, middle, self.to_bytes - 1} - {self.from_bytes, self.to_bytes})


class Death(NamedTuple):
    """The point at which a child process was killed.

    `where`: the line before which the process was killed, None if it ended by itself, a dictionary if it failed.
    `done`: its completed work; `done_before`: the same before the last change on the disk began.
    """

    where: Any
    done: Any = None
    done_before: Any = None
    appended: Appended | None = None


def kill_at(step: int, writer: Process, directory: Path) -> Death:
    """Single-step the `writer` process, kill it once `directory` has changed `step` times, and return where it died.

    Before each line of code, the writer reports a list with its position and its completed work, and waits. If it
    reaches its end, or fails, it reports a dict instead.
    """
    change_count = 0
    previous_state: _State | None = None
    done_before: Any = None
    report = writer.ask()
    while isinstance(report, list):
        where, done = report
        state = _read_state(directory)
        if state != previous_state:
            appended = None
            if previous_state is not None:
                change_count += 1
                appended = _find_append(directory, previous_state, state)
            previous_state = state
            if change_count == step:
                writer.end()
                return Death(where, done, done_before, appended)
        done_before = done
        report = writer.ask()

    writer.end()
    return Death(report) if "error" in report else Death(None, report["done"])


def stop_before_each_line(parent: Parent, done: object) -> None:
    """Make this process pause at each step, and report its position and the work `done` to its parent.

    A step is a line of code outside the standard library, or a change that the standard library makes to files. The
    test kit's own lines count too, because an engine may have no Python code.
    """

    def pause_at(where: str) -> None:
        parent.send_and_wait([where, done])

    def trace_lines(frame: FrameType, event: str, _argument: object) -> Any:
        if event == "line":
            filename = frame.f_code.co_filename
            pause_at(
                "the kit's next call" if filename.startswith(_KIT) else f"{Path(filename).name}:{frame.f_lineno}"
            )
        return trace_lines

    def trace_calls(frame: FrameType, _event: str, _argument: object) -> Any:
        filename = frame.f_code.co_filename
        is_standard_library = filename.startswith(("<", _STDLIB)) and "-packages" not in filename
        return None if filename == __file__ or is_standard_library else trace_lines

    def on_audit_event(event: str, _arguments: object) -> None:
        if event in _FILE_CHANGE_EVENTS:
            pause_at(event)

    sys.addaudithook(on_audit_event)
    sys.settrace(trace_calls)


def _read_state(directory: Path) -> _State:
    """Return the size and checksum of each file below a directory, by relative path; {} if it does not exist."""
    state: _State = {}
    try:
        for entry in os.scandir(directory):
            path = directory / entry.name
            if entry.is_dir(follow_symlinks=False):
                state.update({f"{entry.name}/{name}": content for name, content in _read_state(path).items()})
                continue
            # A thread of the engine may remove the file just now.
            with suppress(FileNotFoundError):
                size = entry.stat().st_size
                checksum = zlib.crc32(path.read_bytes()) if size <= _READ_WHOLE_BYTES else 0
                state[entry.name] = (size, checksum)
    except OSError:
        return {}

    # This entry makes the creation of an empty directory count as a change.
    state[""] = _FOLDER
    return state


def _find_append(directory: Path, before: _State, after: _State) -> Appended | None:
    """Return which file grew, and from what size to what, if an append to it was the only change of the directory.

    The states map each file's name to its size and checksum.
    """
    changed = [name for name in before.keys() | after.keys() if before.get(name) != after.get(name)]
    if len(changed) != 1 or changed[0] not in after:
        return None

    [name] = changed
    old_bytes, old_checksum = before.get(name, (0, 0))
    new_bytes, _new_checksum = after[name]
    # Larger files have no checksum, so an append to them cannot be recognized.
    if not old_bytes < new_bytes <= _READ_WHOLE_BYTES:
        return None

    try:
        content = (directory / name).read_bytes()
    except FileNotFoundError:
        # A thread of the engine has just removed the file.
        return None

    is_old_content_unchanged = zlib.crc32(content[:old_bytes]) == old_checksum
    is_only_preallocation = not any(content[old_bytes:])
    if not is_old_content_unchanged or is_only_preallocation:
        return None
    return Appended(Path(name), old_bytes, new_bytes)

"""Filters of system calls (seccomp), which show what an engine does in any language.

`no_room` is a full disk for one thread. Writes through a memory map, or from the engine's own threads, still succeed.
`die_at_a_sync` shows whether an engine asks the disk to sync, and `notify_at_a_sync` which files it syncs. A filter
cannot be removed, and does nothing if the kernel has no seccomp.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import re
import resource
import struct
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal

__all__ = ["die_at_a_sync", "no_room", "notify_at_a_sync", "scope_of_sync"]

_SIZED: Final = {"x86_64": (1, 18), "aarch64": (64, 68)}
"""write, pwrite64: the third argument is the number of bytes."""
_OTHERS: Final = {"x86_64": (20, 296, 328, 285), "aarch64": (66, 70, 287, 47)}
"""writev, pwritev, pwritev2, fallocate."""
_SYNCS: Final = {"x86_64": (74, 75, 26, 162, 306, 328, 426), "aarch64": (82, 83, 227, 81, 267, 287, 426)}
"""fsync, fdatasync, msync, sync, syncfs; pwritev2 and io_uring_enter, which may sync too."""
_WRITES: Final = {"x86_64": (18, 1, 20, 296), "aarch64": (68, 64, 66, 70)}
"""pwrite64, write, writev, pwritev, which sync if the file was opened with O_DSYNC."""
_IO_SUBMIT: Final = {"x86_64": 209, "aarch64": 2}
_OPENAT: Final = {"x86_64": 257, "aarch64": 56}
"""The system call number of `openat`, by architecture. Its third argument has the flags."""
_SECCOMP: Final = {"x86_64": 317, "aarch64": 277}

_PR_SET_SECCOMP: Final = 22
_PR_SET_NO_NEW_PRIVS: Final = 38
_FILTER: Final = 2
_SET_FILTER, _IN_ALL_THREADS, _NEW_LISTENER = 1, 1, 8
_LOAD, _IF_EQUAL, _IF_GREATER, _IF_ANY_BIT, _RETURN = 0x20, 0x15, 0x25, 0x45, 0x06
_KILL: Final = 0x80000000
_NOTIFY: Final = 0x7FC00000
_ALLOW: Final = 0x7FFF0000
_REFUSE: Final = 0x00050000 | errno.ENOSPC
_CALL_AT: Final = 0
_THIRD_ARGUMENT_AT: Final = 32


class _Program(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_char_p))


def no_room(run: Callable[[], None], taken_bytes: int) -> None:
    """Call `run` in a separate thread in which writes of more than `taken_bytes` fail with ENOSPC."""

    def refused() -> None:
        _refuse_writes(taken_bytes)
        run()

    thread = threading.Thread(target=refused)
    thread.start()
    thread.join()


def _refuse_writes(taken_bytes: int) -> None:
    """Install a seccomp filter that makes writes of more than `taken_bytes` fail, as on a full disk."""
    machine = platform.machine()
    sized = _SIZED.get(machine, ())
    others = _OTHERS.get(machine, ())
    calls = [*sized, *others]
    program = [_instruction(_LOAD, _CALL_AT)]
    for position, call in enumerate(calls):
        later_comparisons = len(calls) - position - 1
        # The jump's target is among the instructions below: the check of the size, or the refusal.
        target = 1 if call in sized else 4
        program.append(_instruction(_IF_EQUAL, call, then=later_comparisons + target))
    program += [
        _instruction(_RETURN, _ALLOW),
        _instruction(_LOAD, _THIRD_ARGUMENT_AT),
        _instruction(_IF_GREATER, taken_bytes, then=1),
        _instruction(_RETURN, _ALLOW),
        _instruction(_RETURN, _REFUSE),
    ]
    library = ctypes.CDLL(None)
    filter_ = _Program(len(program), b"".join(program))
    number = ctypes.c_ulong
    library.prctl(_PR_SET_NO_NEW_PRIVS, number(1), number(0), number(0), number(0))
    library.prctl(_PR_SET_SECCOMP, number(_FILTER), ctypes.byref(filter_), number(0), number(0))


def die_at_a_sync() -> bool:
    """Let the kernel kill this process as soon as one of its threads syncs, or opens a file for synced writes. Return
    False if a sync could pass unseen: without seccomp, or if such a file is open already."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    syncs = _SYNCS.get(platform.machine())
    if syncs is None or _has_a_synced_file():
        return False
    return _filter_syncs(syncs, _KILL, _IN_ALL_THREADS) == 0


def notify_at_a_sync() -> int | None:
    """Let the kernel pause this thread and later ones at each call that may sync, until another process responds on
    the returned descriptor. Return None if the kernel cannot do that."""
    version = [int(number) for number in re.findall(r"\d+", platform.release())]
    machine = platform.machine()
    # Before Linux 5.5, a paused call could not continue.
    if version < [5, 5] or machine not in _SYNCS:
        return None
    calls = (*_SYNCS[machine], *_WRITES[machine], _IO_SUBMIT[machine])
    listener = _filter_syncs(calls, _NOTIFY, _NEW_LISTENER)
    return listener if listener >= 0 else None


def scope_of_sync(call: int, thread: int, descriptor: int) -> Literal["nothing", "range", "file", "all", "unknown"]:
    """Return what the paused system call number `call` makes durable. `descriptor` is its first argument.

    "range" means the bytes that it writes, "all" every file, and "unknown" that this cannot be traced.
    """
    architecture = platform.machine()
    if call == _OPENAT[architecture]:
        return "nothing"
    if call in _WRITES[architecture]:
        # A write is durable by itself only if the file was opened with O_SYNC or O_DSYNC.
        if not _is_synced_file(Path(f"/proc/{thread}/fdinfo/{descriptor}")):
            return "nothing"
        # Only pwrite has its offset among its arguments.
        pwrite, *_other_writes = _WRITES[architecture]
        return "range" if call == pwrite else "unknown"

    fsync, fdatasync, msync, sync, syncfs, *_other_syncs = _SYNCS[architecture]
    if call in (fsync, fdatasync):
        return "file"
    return "all" if call in (msync, sync, syncfs) else "unknown"


def _filter_syncs(syncs: tuple[int, ...], action: int, flags: int) -> int:
    """Install a filter that takes `action` at these calls, and when a file is opened with O_DSYNC. Return the result
    of `seccomp`."""
    machine = platform.machine()
    program = [
        _instruction(_LOAD, _CALL_AT),
        # Each of `syncs` jumps to the last instruction.
        *(_instruction(_IF_EQUAL, call, then=len(syncs) - at + 4) for at, call in enumerate(syncs)),
        _instruction(_IF_EQUAL, _OPENAT[machine], then=1),
        _instruction(_RETURN, _ALLOW),
        _instruction(_LOAD, _THIRD_ARGUMENT_AT),
        _instruction(_IF_ANY_BIT, os.O_DSYNC, then=1),
        _instruction(_RETURN, _ALLOW),
        _instruction(_RETURN, action),
    ]
    library = ctypes.CDLL(None)
    number = ctypes.c_ulong
    filter_ = _Program(len(program), b"".join(program))
    library.prctl(_PR_SET_NO_NEW_PRIVS, number(1), number(0), number(0), number(0))
    arguments = number(_SECCOMP[machine]), number(_SET_FILTER), number(flags), ctypes.byref(filter_)
    return int(library.syscall(*arguments))


def _has_a_synced_file() -> bool:
    return any(map(_is_synced_file, Path("/proc/self/fdinfo").iterdir()))


def _is_synced_file(fdinfo: Path) -> bool:
    try:
        flags = fdinfo.read_text().partition("flags:")[2].split()[0]
    except OSError:
        # The descriptor was closed meanwhile, like the one that lists the folder.
        return False
    return bool(int(flags, 8) & os.O_DSYNC)


def _instruction(code: int, value: int, *, then: int = 0) -> bytes:
    """Encode a BPF instruction. `then` is the number of instructions to skip if the comparison is true."""
    return struct.pack("HBBI", code, then, 0, value)

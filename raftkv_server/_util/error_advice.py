"""Tells the user what to do about an operating system's error that keeps a store from opening."""

from __future__ import annotations

import errno
import os
from typing import Final

__all__ = ["advice_for", "describe_with_advice"]

_USE_A_DIRECTORY: Final = "a file is in the way; move it, or choose another directory"
_USE_A_LOCAL_DISK: Final = "choose a directory on a local file system that supports locks and memory maps"
_ALLOW_ACCESS: Final = "make it writable for this user or choose another directory"
_ALLOW_THREADS: Final = "raise the limit on threads (`ulimit -u`, or the container's) or on memory (`ulimit -v`)"
_ADVICE: Final = {
    errno.EACCES: _ALLOW_ACCESS,
    errno.EPERM: _ALLOW_ACCESS,
    errno.EROFS: "mount the file system for writing, or choose another directory",
    errno.EMFILE: "close files in this process, or raise its limit with `ulimit -n`",
    errno.ENFILE: "close files in other programs, or raise the system's limit (`fs.file-max` on Linux)",
    errno.ENOSPC: "free some space on the file system",
    errno.EDQUOT: "free some space, or raise this user's disk quota",
    errno.EFBIG: "raise the limit on file sizes with `ulimit -f`",
    errno.ENOMEM: "free some memory, or raise the limit with `ulimit -v`",
    errno.EAGAIN: _ALLOW_THREADS,
    errno.ENOTDIR: _USE_A_DIRECTORY,
    errno.EEXIST: _USE_A_DIRECTORY,
    errno.EISDIR: "a directory has the name of one of the store's files; move it away",
    errno.ENOENT: "check the path, and that its file system is mounted",
    errno.ELOOP: "correct the symbolic links in the path",
    errno.ENAMETOOLONG: "choose a shorter path",
    errno.ENOLCK: _USE_A_LOCAL_DISK,
    errno.ENOTSUP: _USE_A_LOCAL_DISK,
    errno.ENODEV: _USE_A_LOCAL_DISK,
    errno.ESTALE: _USE_A_LOCAL_DISK,
    errno.EIO: "check the disk and the system's log",
}
_NO_THREAD: Final = "can't start new thread"
"""The message of Python's RuntimeError, which has no error number."""


def advice_for(error: BaseException) -> str | None:
    """Return the remedy for the system's error behind `error`, or None if there is none or it is unknown."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, FileExistsError) and _is_broken_link(cause.filename):
            # To move the link away would hide the data behind it, and an empty store would open.
            return (
                f"the target of the link {cause.filename} is missing or inaccessible to this user; "
                "mount or restore it, and let this user enter it and all its parents"
            )
        # LMDB's errors have their number in `code`.
        number = getattr(cause, "errno", None) or getattr(cause, "code", None)
        if number in _ADVICE:
            return _ADVICE[number]
        if isinstance(cause, RuntimeError) and str(cause) == _NO_THREAD:
            return _ALLOW_THREADS
        cause = cause.__cause__
    return None


def _is_broken_link(path: str | None) -> bool:
    return path is not None and os.path.islink(path) and not os.path.exists(path)  # noqa: PTH110, PTH114 - never raise


def describe_with_advice(error: BaseException) -> str:
    """Return an error's message, and add a remedy unless the message has one."""
    message = str(error)
    advice = advice_for(error)
    # In RaftKV's messages, the remedy follows a semicolon or is a second sentence.
    has_remedy = "; " in message or ". " in message
    return message if advice is None or has_remedy else f"{message}; {advice}"

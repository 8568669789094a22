"""The background process that runs a `file:` store while several programs use it; `launch.py` starts it.

The server imports all that it needs before it listens. The program that has been running the store then notices the
server and closes the store, so the store is unavailable only for one stop and one start. The server exits when its
last session ends. If the server's code was changed or removed, it hands the store to a new server, and keeps the new
server running for the sake of its own sessions.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from importlib import import_module
from logging.handlers import RotatingFileHandler
from typing import TYPE_CHECKING, Final

from raftkv_core.config import load_config
from raftkv_core.config.checks import load_selected
from raftkv_core.errors import DirectoryLocked, RaftkvError
from raftkv_core.registry import Registry
from raftkv_ops.local.code_change_detection import LoadedCode
from raftkv_ops.local.keepalive_session import Session
from raftkv_ops.local.launch import STARTED
from raftkv_ops.local.server_connection import (
    OUTDATED,
    Listener,
    Purpose,
    dial,
    is_outdated,
    is_served,
    retire_server,
)
from raftkv_ops.local.store_layout import StoreFolder
from raftkv_server._util.error_advice import describe_with_advice
from raftkv_server.frontend.sockets import allow_files
from raftkv_server.process.datadir import DirectoryLock

if TYPE_CHECKING:
    from raftkv_ops.local.in_process_host import Host

__all__ = ["main"]

_FIRST_SESSION_S: Final = 10.0
"""How long a new server waits for its first session, and a surplus one for the other to listen."""
_RETIRE_TIMEOUT_S: Final = 30.0
_SUCCESSOR_TIMEOUT_S: Final = 5.0
"""How long a retired server waits for its successor to listen. Its clients start no server meanwhile."""
_GREETING_TIMEOUT_S: Final = 10.0
_RETRY_INTERVAL_S: Final = 0.02
_POLL_INTERVAL_S: Final = 0.1
_LOG_BYTES_MAX: Final = 256 << 10
_SOCKETS_MAX: Final = 8_192

_logger = logging.getLogger("raftkv.server")


class _Server:
    """Serves a shared `file:` store. Each connection's handshake runs on its own thread, which a session keeps."""

    def __init__(self, folder: StoreFolder, registry: Registry) -> None:
        from raftkv_ops.local.in_process_host import Host  # noqa: PLC0415 - slow to import, and surplus servers end sooner

        self._folder = folder
        self._open_store = partial(Host, folder, registry)
        self._host: Future[Host] = Future()
        self._ending = threading.Event()
        self._is_retiring = False
        self._retired = threading.Event()
        self._sessions_lock = threading.Lock()
        self._sessions: set[socket.socket] = set()
        """Open session sockets.

        The last ones close only at process exit, which signals to clients that the folder is unlocked.
        """
        self._has_had_session = False
        self._began = time.monotonic()
        self._code = LoadedCode()
        self._listener = Listener(folder)

    def run(self) -> None:
        """Serve the store until it is no longer needed. If it fails to open, tell the clients."""
        threading.Thread(target=self._accept, daemon=True).start()
        try:
            self._serve()
        except Exception as error:
            # A plugin may raise anything, and this process has no other output.
            _logger.exception("the local store failed with an unexpected error")
            if not self._host.done():
                self._host.set_exception(error)
                # The server stays until the programs have read the reason.
                self._ending.wait(_FIRST_SESSION_S)
        finally:
            # If the socket or the address file was replaced, it may be another server's.
            if self._listener.is_reachable():
                self._listener.withdraw()

    def keep_successor_running(self) -> None:
        """If a newer server has taken the store over, hold a session with it for as long as this one has sessions.

        A server exits with its last session, and this server's clients have none with the new one yet.
        """
        if not self._is_retiring:
            return
        # This tells the new server that the store's folder is free.
        self._retired.set()
        sock = self._connect_to_successor()
        if sock is None:
            return
        with closing(Session(sock)) as session:
            while not self._ending.wait(_POLL_INTERVAL_S) and session.wait_until_open(_RETIRE_TIMEOUT_S):
                pass

    def _connect_to_successor(self) -> socket.socket | None:
        """Open a session with the new server. Return None if it does not listen soon, or if this server ends."""
        deadline = time.monotonic() + _SUCCESSOR_TIMEOUT_S
        while (sock := dial(self._folder, Purpose.SESSION, _GREETING_TIMEOUT_S)) is None:
            if self._ending.wait(_RETRY_INTERVAL_S) or time.monotonic() > deadline:
                return None
        return sock

    def _serve(self) -> None:
        """Open the store once it is free, and serve it until no program needs it, or a newer server takes over."""
        while not self._host.done():
            if not self._is_still_needed_after(_RETRY_INTERVAL_S):
                return
            # The program that has been running the store itself may not have closed it yet.
            with suppress(DirectoryLocked):
                self._host.set_result(self._open_store())

        host = self._host.result()
        _logger.info("serving %s", self._folder.path)
        try:
            while host.is_serving and not self._is_retiring and self._is_still_needed_after(_POLL_INTERVAL_S):
                pass
        finally:
            # A server that hands the store over keeps running for its sessions.
            if not self._is_retiring:
                self._ending.set()
            host.close()

        # This raises the node's error, if it has failed.
        host.node.ended.result()

    def _is_still_needed_after(self, wait_s: float) -> bool:
        is_forgotten = not self._has_had_session and time.monotonic() - self._began > _FIRST_SESSION_S
        return not (self._ending.wait(wait_s) or is_forgotten) and self._listener.is_reachable()

    def _accept(self) -> None:
        while True:
            try:
                sock, _address = self._listener.sock.accept()
                threading.Thread(target=self._serve_connection, args=(sock,), daemon=True).start()
            except (OSError, RuntimeError) as error:
                # The process has run out of file descriptors or threads.
                _logger.warning("cannot accept a connection: %s", error)
                time.sleep(_POLL_INTERVAL_S)

    def _serve_connection(self, sock: socket.socket) -> None:
        """Read what a new connection is for, and hand it to the part that serves that purpose."""
        try:
            sock.settimeout(_GREETING_TIMEOUT_S)
            purpose = self._listener.greet(sock)
            sock.settimeout(None)
        except (OSError, ValueError) as error:
            _logger.info("dropped a connection: %s", error)
            sock.close()
            return

        is_store_open = self._host.done() and not self._host.exception()
        if purpose is Purpose.SESSION:
            self._keep_session(sock)
        elif purpose is Purpose.HTTP and is_store_open:
            self._host.result().node.adopt(sock)
        elif purpose in (Purpose.CHECK_CODE, Purpose.RETIRE) and self._code.has_changed():
            # RaftKV was upgraded or removed since this server started.
            self._answer_as_outdated(sock, purpose)
        else:
            # For a probe, or a question about code that is up to date, the handshake was the whole response.
            sock.close()

    def _answer_as_outdated(self, sock: socket.socket, purpose: Purpose) -> None:
        # The other side may have disconnected.
        with sock, suppress(OSError):
            if purpose is Purpose.CHECK_CODE:
                sock.sendall(OUTDATED)
                return
            _logger.info("RaftKV's installed code was changed or removed; exiting so a new server can start")
            self._is_retiring = True
            # Closing the connection tells the new server that the folder is free, so it stays open until then.
            self._retired.wait()

    def _keep_session(self, sock: socket.socket) -> None:
        """Tell a program whether the store has opened, and wait until it leaves. The last one ends the server."""

        def tell(host: Future[Host]) -> None:
            error = host.exception()
            reason = "" if error is None else describe_with_advice(error) or repr(error)
            # The program may have disconnected.
            with suppress(OSError):
                sock.sendall(reason.replace("\n", " ").encode(errors="replace") + b"\n")

        with self._sessions_lock:
            self._sessions.add(sock)
            self._has_had_session = True
            if self._ending.is_set():
                return

        self._host.add_done_callback(tell)
        # A killed program resets the connection.
        with suppress(OSError):
            sock.recv(1)

        with self._sessions_lock:
            is_last_session = len(self._sessions) == 1
            if is_last_session or not (self._is_retiring or self._listener.is_reachable()):
                self._ending.set()
            else:
                self._sessions.remove(sock)
                sock.close()


def _acquire_server_lock(folder: StoreFolder) -> DirectoryLock | None:
    """Acquire and return the lock that makes this process the store's only background server.

    Returns None if another server responds, the store's folder is gone, or the wait times out. Raises OSError if this
    user cannot reach the folder.
    """
    try:
        # To `exists`, an unreachable folder would look as if it were gone, and the program would try again and again.
        folder.host.path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except PermissionError as error:
        raise PermissionError(f"cannot reach {folder.path}; let this user enter it and all its parents") from error

    until = time.monotonic() + _FIRST_SESSION_S
    while folder.host.path.exists() and not is_served(folder) and time.monotonic() < until:
        with suppress(DirectoryLocked):
            return DirectoryLock.acquire(folder.server)
        time.sleep(_POLL_INTERVAL_S)
    return None


def _prepare(folder: StoreFolder) -> _Server:
    """Set up logging and plugins, and create the server.

    A missing plugin raises RaftkvError before the process that hosts the store is disturbed.
    """
    # The server has inherited the program's signal mask and its limit on open files.
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        allow_files(_SOCKETS_MAX)
    log = RotatingFileHandler(folder.log_file, maxBytes=_LOG_BYTES_MAX, backupCount=1, encoding="utf-8")
    logging.basicConfig(handlers=[log], level="INFO", format="%(asctime)s %(process)d %(levelname)s %(message)s")
    logging.captureWarnings(True)
    return _Server(folder, _load_code(folder))


def _load_code(folder: StoreFolder) -> Registry:
    import_module("raftkv_ops.local.in_process_host")
    registry = Registry.discover()
    file = folder.node / "raftkv.toml"
    if file.exists():
        load_selected(load_config(file, environ={}, options={}, registry=registry).config, registry)
    return registry


def _report_start() -> None:
    # The program may have stopped waiting.
    with suppress(OSError):
        os.write(1, STARTED)
    nothing = os.open(os.devnull, os.O_WRONLY)
    for descriptor in (1, 2):
        os.dup2(nothing, descriptor)
    os.close(nothing)


def main() -> None:
    """Serve the store in the folder given as argument, unless another up-to-date server already does."""
    folder = StoreFolder(sys.argv[1])
    try:
        if is_outdated(folder):
            # The code is loaded first, so that the old server stays if this one cannot serve.
            _load_code(folder)
            retire_server(folder, _RETIRE_TIMEOUT_S)
        lock = _acquire_server_lock(folder)
        server = _prepare(folder) if lock else None
    except (RaftkvError, OSError) as error:
        # The program that launched this server reads only the last line.
        sys.exit(describe_with_advice(error).replace("\n", " "))

    _report_start()
    if lock and server:
        _run_and_exit(server, lock)


def _run_and_exit(server: _Server, lock: DirectoryLock) -> None:
    with suppress(KeyboardInterrupt):
        # Until now SIGTERM kills this process, and the program then launches another server.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        server.run()
    _logger.info("ended")
    logging.shutdown()
    lock.close()
    # If the new server has failed, the programs meet its error themselves.
    with suppress(KeyboardInterrupt, OSError):
        server.keep_successor_running()
    # Python's own shutdown is skipped, because the last program is waiting for this exit.
    os._exit(0)


if __name__ == "__main__":
    main()

"""A command with one worker. Each appends its signals to a file in the current folder, until `end` exists."""

import os
import signal
from pathlib import Path

SIGNALS = {signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2}


def record(name: str) -> None:
    with Path(name).open("a", buffering=1) as file:
        while True:
            is_over = Path("end").exists()
            received = signal.sigtimedwait(SIGNALS, 0.01)
            if received:
                print(signal.Signals(received.si_signo).name, file=file)
            elif is_over:
                return


if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    if os.fork():
        record("command")
        os.wait()
    else:
        record("worker")

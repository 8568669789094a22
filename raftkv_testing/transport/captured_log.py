"""Captures what a transport in the test's own process would write to a node's log."""

from __future__ import annotations

import io
import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from unittest.mock import patch

import structlog

from raftkv_core.config import LoggingSettings
from raftkv_server._util.slow_log import slow_requests
from raftkv_server.process.structured_logging import configure_logging

__all__ = ["captured_debug_log"]


@contextmanager
def captured_debug_log(thread_name: str) -> Iterator[io.StringIO]:
    """Log at the level `debug`, with a node's masks and filters. Yields the output, with all that is printed.

    Only records of the thread `thread_name` count, because the test's clients log in this process too.
    """
    output = io.StringIO()
    root = logging.getLogger()
    with ExitStack() as restore:
        restore.enter_context(patch.object(root, "handlers", []))
        restore.enter_context(patch.object(slow_requests, "threshold_s", slow_requests.threshold_s))
        restore.callback(root.setLevel, root.level)
        restore.callback(logging.captureWarnings, False)
        restore.callback(structlog.configure, **structlog.get_config())
        restore.enter_context(redirect_stdout(output))
        restore.enter_context(redirect_stderr(output))

        configure_logging(LoggingSettings(level="debug"), to=output)
        for handler in root.handlers:
            handler.addFilter(lambda record: record.threadName == thread_name)
        yield output

"""Logs have one line per event, name their source, and never show a secret."""

from __future__ import annotations

import asyncio
import io
import json
import logging
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import hpack
import pytest
import structlog

from raftkv_core.config import LoggingSettings
from raftkv_core.errors import OutcomeUnknown, Unavailable
from raftkv_server.process.structured_logging import configure_logging, get_logger


@pytest.fixture(autouse=True)
def _logging_as_before() -> Iterator[None]:
    """Restore the process-wide logging configuration, so that other tests are not affected."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.captureWarnings(False)
    structlog.reset_defaults()


def configured(**settings: Any) -> io.StringIO:
    stream = io.StringIO()
    configure_logging(LoggingSettings(**settings), to=stream, node="node1")
    return stream


def test_json_log_has_one_object_per_line() -> None:
    """JSON holds time, level, event and every field, whatever is in them."""
    stream = configured(format="json")
    get_logger("raftkv.node", part="log").info("two\nlines", port=8080, odd=b"\xff")
    line = json.loads(stream.getvalue())
    assert (line["level"], line["event"], line["port"]) == ("info", "two\nlines", 8080)
    assert (line["node"], line["part"], line["logger"]) == ("node1", "log", "raftkv.node")
    assert line["odd"] == "b'\\xff'"
    assert line["timestamp"].endswith("Z")
    assert list(line)[:3] == ["timestamp", "level", "event"]


def test_console_log_has_one_line_per_event() -> None:
    """External text can neither start a new line nor send colours to the terminal."""
    stream = configured()
    get_logger("raftkv.node").warning("bad\nkey \x1b[31m", key="a b", path="x\ny")
    (line,) = stream.getvalue().splitlines()
    assert "[warning] bad\\nkey \\x1b[31m node=node1 key='a b' path='x\\ny' logger=raftkv.node" in line


def test_events_below_the_log_level_are_dropped() -> None:
    """The level applies to our own events and to those of libraries."""
    stream = configured(level="warning")
    get_logger("raftkv").info("quiet")
    logging.getLogger("gunicorn").info("quiet")
    assert stream.getvalue() == ""
    get_logger("raftkv").error("loud")
    assert "loud" in stream.getvalue()


@pytest.mark.parametrize("library", ["opentelemetry.sdk", "urllib3.connectionpool"])
def test_failed_export_of_spans_is_logged_without_the_query_of_its_url(library: str) -> None:
    """The query may be a credential, and both the message and the traceback quote it."""
    stream = configured(format="json")
    error = OSError("Max retries exceeded with url: /spans?key=sesame (refused)")
    logging.getLogger(library).warning("Export failed: %s", error, exc_info=error)
    line = json.loads(stream.getvalue())
    assert "/spans?******** (refused)" in line["event"]
    assert "/spans?******** (refused)" in line["exception"]
    assert "sesame" not in stream.getvalue()


def test_debug_records_of_dependencies_are_dropped() -> None:
    """hpack logs each header that it decodes, and so each token."""
    stream = configured(level="debug")
    hpack.Decoder().decode(hpack.Encoder().encode([("token", "sesame")]))
    assert stream.getvalue() == ""


@pytest.mark.parametrize("name", ["", "mine", "hpack", "grpc.mine", "raftkv.mine"])
def test_debug_records_of_plugins_pass_under_any_logger_name(name: str) -> None:
    """They pass through `logging` and through structlog."""
    stream = configured(level="debug")
    logging.getLogger(name).debug("through logging")
    get_logger(name).debug("through structlog")
    assert "through logging" in stream.getvalue()
    assert "through structlog" in stream.getvalue()


def test_stdlib_logging_uses_the_same_format() -> None:
    """gunicorn and others use `logging`; their lines look like ours."""
    stream = configured(format="json")
    logging.getLogger("gunicorn.error").warning("worker %d died", 7)
    line = json.loads(stream.getvalue())
    assert (line["event"], line["logger"], line["node"]) == ("worker 7 died", "gunicorn.error", "node1")


@pytest.mark.parametrize("kind", ["console", "json"])
def test_secrets_are_masked(kind: str) -> None:
    """Secrets are recognised by their key, also in nested tables."""
    stream = configured(format=kind)
    get_logger("raftkv").info("request", token="hunter2", headers={"Authorization": "hunter2"}, peer_secret="hunter2")
    assert "hunter2" not in stream.getvalue()
    assert stream.getvalue().count("********") == 3


@pytest.mark.parametrize("kind", ["console", "json"])
def test_a_traceback_shows_no_local_variables(kind: str) -> None:
    """Local variables may hold values and secrets."""
    stream = configured(format=kind)
    held = "hunt" + "er2"
    try:
        raise RuntimeError("broken " + str(len(held)))
    except RuntimeError:
        get_logger("raftkv").exception("failed")
    assert "RuntimeError: broken 7" in stream.getvalue()
    assert "hunter2" not in stream.getvalue()


def test_client_text_in_an_exception_is_escaped() -> None:
    """The text can neither forge a log line nor control the terminal."""
    stream = configured(format="console")
    logging.getLogger("raftkv").error("failed", exc_info=ValueError("no tenant \x1b[31m\r\nforged"))
    assert stream.getvalue().splitlines()[1:] == [r"  ValueError: no tenant \x1b[31m\r", "  forged"]


def test_structlog_is_imported_lazily() -> None:
    """A command that logs nothing does not import structlog."""
    code = "import sys, raftkv_server.process.structured_logging, raftkv_core.config"
    code += "; sys.exit('structlog' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_logging_does_not_import_rich() -> None:
    """A node's processes start without rich, but can still import it later."""
    code = "import sys; from raftkv_server.process.structured_logging import get_logger; get_logger('a').info('b'); "
    code += "early = 'rich' in sys.modules; import rich.table; sys.exit(early)"
    assert subprocess.run([sys.executable, "-c", code], check=False, stdout=subprocess.DEVNULL).returncode == 0


@pytest.mark.parametrize(
    "error", [Unavailable("no leader"), OutcomeUnknown("no answer"), KeyError("a bug")], ids=repr
)
def test_failure_of_a_cancelled_request_is_not_logged(error: Exception) -> None:
    """Python 3.14 logs each failure behind a cancelled `shield`. Only a bug may reach the log, and so the doctor."""

    async def abandon() -> None:
        request = asyncio.get_running_loop().create_future()
        asyncio.shield(request).cancel()
        await asyncio.sleep(0)
        request.set_exception(error)
        await asyncio.wait([request])
        assert request.exception() is error

    stream = configured()
    asyncio.run(abandon())
    assert bool(stream.getvalue()) == (isinstance(error, KeyError) and sys.version_info[:2] == (3, 14))


def test_unhandled_request_error_is_logged() -> None:
    """A callback that lets the error of a request escape has a bug."""
    stream = configured()
    logging.getLogger("asyncio").error("Exception in callback", exc_info=Unavailable("no leader"))
    assert "no leader" in stream.getvalue()

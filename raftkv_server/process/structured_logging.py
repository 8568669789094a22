"""Structured logs on standard error: one line per event, for people (`console`) or programs (`json`).

    configure_logging(config.logging, node="node1")
    log = get_logger("raftkv.node")
    log.info("ready", port=8080)

Logs of libraries that use `logging` have the same format; `extra={"fields": {...}}` adds fields. Values of keys that
name a secret are masked, tracebacks never show local variables, and the debug records of dependencies are dropped.

structlog takes tens of milliseconds to import, so this module imports it on first use.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from datetime import datetime, timezone
from math import inf
from typing import IO, TYPE_CHECKING, Any, Final, TextIO

from raftkv_core._util.masking import MASK, is_secret
from raftkv_core.errors import RequestError
from raftkv_server.process.error_forwarding import REMEDIES, report
from raftkv_server.process.nonblocking_stderr import make_nonblocking

if TYPE_CHECKING:
    import logging

    from raftkv_core.config import LoggingSettings
    from raftkv_server.process.launch_commands import LogFunction

__all__ = [
    "configure_logging",
    "get_logger",
    "ignore_abandoned_requests",
    "keep_logging",
    "supervisor_logger",
    "timestamp",
]

Event = MutableMapping[str, Any]

_COLOURS: Final = {"debug": "2", "info": "32", "warning": "33", "error": "31", "critical": "31;1"}
_SELF_REPORTING: Final = frozenset({"raftkv.service", "raftkv.sign_in"})
"""Loggers whose errors are not incidents, because they report plugin failures to `raftkv doctor` themselves."""
_SECRET_HEADERS: Final = frozenset({"authorization", "cookie", "set-cookie", "proxy-authorization"})
_URL_QUOTING_LOGGERS: Final = ("opentelemetry.", "urllib3.")
"""When an export of spans fails, these libraries quote the collector's URL, whose query may be a credential."""
_QUERY: Final = re.compile(r"\?\S+")


def configure_logging(settings: LoggingSettings, *, to: TextIO | None = None, **bound: object) -> None:
    """Send all logs of this process to `to` (default: standard error). `bound`: fields to add to every line."""
    import logging  # noqa: PLC0415

    from raftkv_server._util.slow_log import slow_requests  # noqa: PLC0415 - it imports logging

    slow_requests.threshold_s = settings.slow_request_s or inf
    structlog = _structlog()

    def bind(_logger: object, _method: str, event: Event) -> Event:
        return {**bound, **event}

    stream = to or sys.stderr
    level: int = getattr(logging, settings.level.upper())
    shared: list[Any] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        bind,
        _mask,
        _stamp,
    ]
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[_add_fields, *shared],
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                structlog.processors.format_exc_info,
                _mask_queries,
                _renderer(settings, stream),
            ],
        )
    )

    root = logging.getLogger()
    root.handlers[:] = [handler, _incident_handler(str(bound.get("process", "node")))]
    handler.setLevel(level)
    if level < logging.INFO:
        from raftkv_server.process.dependency_logs import DependencyDebugFilter  # noqa: PLC0415 - it imports logging

        handler.addFilter(DependencyDebugFilter())

    # Warnings must reach the incident handler even if the log does not show them.
    level = min(level, logging.WARNING)
    root.setLevel(level)
    logging.captureWarnings(True)
    ignore_abandoned_requests()
    structlog.configure(
        processors=[*shared, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.make_filtering_bound_logger(level),
    )


def supervisor_logger(settings: LoggingSettings, to: IO[str] | None = None, **bound: object) -> LogFunction:
    """Return a function that logs to `to` (default: standard error). `bound`: fields to add to every line.

    It leaves the configuration of the process alone, because `raftkv up` supervises several nodes, each with its own
    log, and because forked children would inherit that configuration.
    """
    import logging  # noqa: PLC0415

    structlog = _structlog()
    formatter = structlog.wrap_logger(
        structlog.ReturnLogger(),
        processors=[structlog.stdlib.add_log_level, _mask, _stamp, _renderer(settings, to or sys.stderr)],
        wrapper_class=structlog.make_filtering_bound_logger(getattr(logging, settings.level.upper())),
    ).bind(**bound)

    def log(level: str, event: str, **fields: object) -> None:
        if line := getattr(formatter, level)(event, **fields):
            # A full disk or a closed terminal must not stop the node.
            with suppress(OSError):
                print(f"{line}\n", end="", file=to or sys.stderr, flush=True)

    return log


def _incident_handler(process: str) -> logging.Handler:
    """Return a log handler that reports problems of `process` to the node's health checks (`raftkv doctor`)."""
    import logging  # noqa: PLC0415

    class IncidentHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            _report_if_incident(process, record, is_error=record.levelno >= logging.ERROR)

    return IncidentHandler(logging.WARNING)


def _report_if_incident(process: str, record: logging.LogRecord, *, is_error: bool) -> None:
    """Report a log record to the health check that its field `check` names.

    An error with a traceback goes to the check "errors" by default, unless its logger reports failures itself.
    """
    # structlog passes its fields as the message, while `logging` stores them as attributes of the record.
    fields = record.msg if isinstance(record.msg, dict) else vars(record)
    is_unexpected_error = is_error and fields.get("exc_info") and record.name not in _SELF_REPORTING
    check = str(fields.get("check", "errors" if is_unexpected_error else ""))
    is_known_check = check in REMEDIES
    if not is_known_check:
        return

    message = fields.get("event") or record.getMessage()
    reason = fields.get("reason") or fields.get("error")
    cause = f" ({reason})" if reason else ""
    report(check, f"its {process} process logged: {message}{cause}")


def ignore_abandoned_requests() -> None:
    """Keep asyncio from logging a request that fails after its caller was cancelled.

    Python 3.14 logs every failure behind a cancelled `asyncio.shield` with a traceback, even one that is handled. The
    doctor would then report a fault whenever clients give up on a cluster without a leader.
    """
    import logging  # noqa: PLC0415

    logging.getLogger("asyncio").addFilter(_is_worth_logging)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    is_failed_request = record.exc_info and isinstance(record.exc_info[1], RequestError)
    return not (is_failed_request and "exception in shielded future" in record.getMessage())


def keep_logging() -> None:
    """Make stderr non-blocking, so that an unread log cannot stall this process.

    Call it before `configure_logging`.
    """
    make_nonblocking(lambda event, **fields: get_logger("raftkv.log").warning(event, **fields, check="log_lost"))


def get_logger(name: str, **bound: object) -> Any:
    """Return a structlog logger: `log.info("event", key=value)`; `log.bind(key=value)` adds fields to later lines."""
    return _structlog().get_logger(name, **bound)


def _structlog() -> Any:
    """Import structlog without rich, which it would import for an unused renderer. That would take three quarters of
    its import time, in each process of a node."""
    hidden = {"structlog", "rich"}.isdisjoint(sys.modules)
    if hidden:
        sys.modules["rich"] = None  # type: ignore[assignment]  # as if it were not installed
    try:
        import structlog  # noqa: PLC0415
    finally:
        if hidden:
            del sys.modules["rich"]
    return structlog


def _add_fields(_logger: object, _method: str, event: Event) -> Event:
    fields = getattr(event["_record"], "fields", None)
    return {**fields, **event} if isinstance(fields, dict) else event


def timestamp() -> str:
    """Return the time in UTC, as logs show it."""
    return datetime.now(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _stamp(_logger: object, _method: str, event: Event) -> Event:
    first = {"timestamp": timestamp(), "level": event.pop("level"), "event": event.pop("event")}
    return {**first, **event}


def _mask(_logger: object, _method: str, event: Event) -> Event:
    return {key: _masked(key, value) for key, value in event.items()}


def _masked(key: str, value: Any) -> Any:
    if is_secret(key.lower()) or key.lower() in _SECRET_HEADERS:
        return MASK
    # structlog's own fields, which are removed later, hold the record and the formatter's state
    if isinstance(value, Mapping) and not key.startswith("_"):
        return {inner: _masked(str(inner), item) for inner, item in value.items()}
    return value


def _mask_queries(_logger: object, _method: str, event: Event) -> Event:
    """Mask the queries of URLs in the message and the traceback of a library that quotes them."""
    if str(event.get("logger")).startswith(_URL_QUOTING_LOGGERS):
        for key in event.keys() & {"event", "exception"}:
            event[key] = _QUERY.sub(f"?{MASK}", str(event[key]))
    return event


def _renderer(settings: LoggingSettings, stream: IO[str]) -> Callable[[object, str, Event], str]:
    return _json_line if settings.format == "json" else _ConsoleLine(colours=stream.isatty())


def _json_line(_logger: object, _method: str, event: Event) -> str:
    return json.dumps(event, default=repr)


class _ConsoleLine:
    """Formats lines for people, with colours on a terminal."""

    def __init__(self, *, colours: bool) -> None:
        self._colours = colours

    def __call__(self, _logger: object, _method: str, event: Event) -> str:
        """Format an event as one line of time, level, message and fields, followed by any traceback."""
        level = str(event.pop("level"))
        exception = event.pop("exception", None)
        shown = f"[{level:<7}]"
        if self._colours:
            shown = f"\x1b[{_COLOURS.get(level, '0')}m{shown}\x1b[0m"
        parts = [str(event.pop("timestamp")), shown, _one_line(event.pop("event"))]
        parts += [f"{key}={_quoted(value)}" for key, value in event.items()]
        # A message may quote a client. Indented, none of its lines can pass for a line of the log.
        traceback = [f"  {_one_line(line)}" for line in str(exception).split("\n")] if exception else []
        return "\n".join([" ".join(parts), *traceback])


def _one_line(value: object) -> str:
    """Escape control characters, so that external text cannot start a new line or move the terminal's cursor."""
    return "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in str(value))


def _quoted(value: object) -> str:
    """Quote a value if it would be ambiguous without quotes."""
    text = str(value)
    return text if text and text.isprintable() and not set(text) & set(" \"'=") else repr(text)

"""Reads a `gunicorn.conf.py`. Our worker handles connections itself, so most of gunicorn's settings would have no
effect; those are refused, with their equivalent."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from raftkv_core.errors import ConfigError
from raftkv_core.registry import reason_of
from raftkv_transport_http_falcon.serving.gunicorn_environment import hide_default_variables

__all__ = ["find_ignored_settings", "merge_settings", "read_gunicorn_config"]

_HONOURED: Final = frozenset(
    {
        *("on_starting", "on_reload", "when_ready", "nworkers_changed", "on_exit"),
        *("pre_fork", "post_fork", "post_worker_init", "worker_int", "worker_abort", "worker_exit", "child_exit"),
        *("raw_env", "pidfile", "proc_name", "worker_tmp_dir"),
    }
)
_REMEDIES: Final = {
    "set transport.http.bind": ("bind",),
    "set transport.http.workers": ("workers", "threads"),
    "set transport.http.connections_max": ("worker_connections", "backlog"),
    "set transport.http.graceful_timeout_s": ("graceful_timeout",),
    "set transport.http.keepalive_s": ("keepalive",),
    "set transport.http.header_bytes_max": ("limit_request_line", "limit_request_field_size"),
    "set transport.http.headers_max": ("limit_request_fields",),
    "set transport.http.trusted_proxies": ("forwarded_allow_ips", "proxy_allow_ips"),
    "set transport.http.access_log": ("accesslog", "access_log_format"),
    "set transport.http.tls_cert_file": ("certfile", "ssl_context"),
    "set transport.http.tls_key_file": ("keyfile",),
    "set transport.http.tls_client_ca_file": ("ca_certs", "cert_reqs"),
    "set node.hang_timeout_s": ("timeout",),
    "set logging.level": ("loglevel",),
    "set logging.format": ("logger_class", "logconfig", "logconfig_dict", "logconfig_json"),
    "set PYTHONPATH": ("pythonpath",),
    "redirect the standard error of `raftkv serve`": ("errorlog", "capture_output", "syslog"),
    "scrape /metrics": ("statsd_host", "statsd_prefix", "dogstatsd_tags"),
    "select middleware in [middleware]": ("pre_request", "post_request"),
    "set it in the service manager": ("daemon", "user", "group", "umask", "chdir"),
}
_REMEDY_OF: Final = {name: remedy for remedy, names in _REMEDIES.items() for name in names}


def find_ignored_settings(from_file: Mapping[str, Any]) -> list[str]:
    """Return a warning for each setting of the environment or the file that is accepted but has no effect."""
    warnings = []
    if os.environ.get("GUNICORN_CMD_ARGS"):
        warnings.append(
            "GUNICORN_CMD_ARGS is ignored; use the options of [transport.http], and gunicorn_config_file for hooks"
        )
    if "on_reload" in from_file:
        warnings.append("gunicorn's hook on_reload never runs, because a node does not reload; use on_starting")
    return warnings


def read_gunicorn_config(path: str) -> dict[str, Any]:
    """Execute the gunicorn configuration file, if there is one, and return its hooks and settings.

    Raises ConfigError if the file fails, or has a setting that is invalid or that our own worker class would ignore.
    """
    if not path:
        return {}
    with hide_default_variables():
        from gunicorn.config import Config  # type: ignore[import-untyped]  # noqa: PLC0415 - only Linux has it

    where = f"[transport.http] gunicorn_config_file {path}"
    try:
        variables = _run_file(path)
    except (Exception, SystemExit) as error:
        raise ConfigError(f"{where}: {reason_of(error, path)}") from error
    return _validate_settings(variables, Config(), where)


def _validate_settings(variables: Mapping[str, Any], config: Any, where: str) -> dict[str, Any]:
    """Return the supported settings among a file's variables, as gunicorn's `config` converts them.

    Raises ConfigError, which begins with `where`, for an invalid or unsupported setting.
    """
    honoured = {}
    refused = []
    for name, value in variables.items():
        # An imported module can have the name of a setting, as with `import syslog`.
        is_setting = name in config.settings and not isinstance(value, ModuleType)
        if not is_setting:
            continue
        if name not in _HONOURED:
            only_leaves_feature_off = not value and not config.settings[name].default
            if not only_leaves_feature_off:
                refused.append(f"{name} ({_REMEDY_OF.get(name, 'no equivalent')})")
            continue

        try:
            config.set(name, value)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"{where}: {name} is invalid: {error}") from error
        honoured[name] = config.settings[name].get()

    if refused:
        raise ConfigError(f"{where}: RaftKV's worker cannot honour these settings; remove {', '.join(refused)}")
    return honoured


def _run_file(path: str) -> dict[str, Any]:
    # The module gets the name that gunicorn would give it.
    module = sys.modules["__config__"] = ModuleType("__config__")
    module.__file__ = path
    exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(module))  # noqa: S102
    return vars(module)


def merge_settings(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> dict[str, Any]:
    """Merge RaftKV's gunicorn settings with the user's. The user's values win, and the user's hooks run second."""
    shared_hooks = {name: _chain(ours[name], hook) for name, hook in theirs.items() if callable(ours.get(name))}
    return {**ours, **theirs, **shared_hooks}


def _chain(first: Callable[..., None], second: Callable[..., None]) -> Callable[..., None]:
    # The wrapper keeps the signature, because gunicorn checks it.
    @wraps(first)
    def hook(*arguments: Any) -> None:
        first(*arguments)
        second(*arguments)

    return hook

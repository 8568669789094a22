"""`raftkv config check` loads routes, middleware and gunicorn's file."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.commands import run_here

PLUGIN = """
from raftkv_core import MiddlewarePlugin, hookimpl
from raftkv_transport_http_falcon.hookspecs import HttpRoute

class Hello:
    def __init__(self, store_or_settings): ...
    async def on_get(self, req, resp): ...
    async def process_request(self, req, resp): ...
    async def process_response(self, req, resp, resource, succeeded): ...

@hookimpl(optionalhook=True)
def raftkv_register_http_routes(register):
    register(HttpRoute("/hello", "checked:Hello"))

@hookimpl
def raftkv_register_middleware(register):
    register(MiddlewarePlugin("hello", "checked:Hello"))
"""
CONFIG = """
plugins = ["checked.py"]
middleware.use = ["hello"]
transport.http.gunicorn_config_file = "gunicorn.conf.py"
"""


@pytest.fixture(autouse=True)
def _forget_the_module() -> Iterator[None]:
    yield
    sys.modules.pop("checked", None)


def check(folder: Path, plugin: str = PLUGIN, gunicorn: str = "", **environ: str) -> tuple[int, str]:
    for name, text in {"checked.py": plugin, "gunicorn.conf.py": gunicorn, "raftkv.toml": CONFIG}.items():
        (folder / name).write_text(text)
    done = run_here("config", "check", str(folder / "raftkv.toml"), environ=environ)
    return done.returncode, done.stderr.decode()


def test_valid_gunicorn_config_file_causes_no_warning(tmp_path: Path) -> None:
    """gunicorn's file may have hooks, imports, helpers, and features that are off."""
    assert check(tmp_path, gunicorn="import syslog\nDSN = 1\ndaemon = False\ndef post_fork(a, b): ...") == (0, "")


@pytest.mark.parametrize(
    ("right", "wrong", "status", "message"),
    [
        ("checked:Hello", "checked:Helo", 0, "is not served: AttributeError"),
        ("/hello", "/v1/kv", 0, "/v1/ is reserved"),
        ("/hello", "/metrics", 0, "/metrics is already used"),
        ("async def on_get", "def on_get", 0, "`async def on_get`"),
        ("http_routes", "http_route", 0, "Did you mean raftkv_register_http_routes?"),
        ("process_response", "process_responce", 0, "Did you mean process_response?"),
        ("async def process_request", "def process_request", 2, "middleware 'hello' cannot be used"),
    ],
)
def test_dry_run_reports_an_invalid_plugin_as_an_error_or_warning(
    tmp_path: Path, right: str, wrong: str, status: int, message: str
) -> None:
    """A mistake that stops the node is an error, and any other a warning."""
    found, text = check(tmp_path, PLUGIN.replace(right, wrong, 1))
    assert found == status
    assert message in text


@pytest.mark.parametrize(
    ("gunicorn", "message"),
    [
        ("workers = 4\ntimeout = 0", "workers (set transport.http.workers), timeout (set node.hang_timeout_s)"),
        ("max_requests = 100", "max_requests (no equivalent)"),
        ("def pre_request(worker, req): ...", "pre_request (select middleware"),
        ("def post_fork(server): ...", "post_fork is invalid"),
        ("\n1 / 0", "division by zero (line 2)"),
    ],
)
def test_unusable_settings_of_gunicorn_are_refused(tmp_path: Path, gunicorn: str, message: str) -> None:
    """The error names each setting, and its equivalent."""
    status, text = check(tmp_path, gunicorn=gunicorn)
    assert status == 2
    assert message in text


def test_gunicorn_cmd_args_causes_a_warning(tmp_path: Path) -> None:
    """GUNICORN_CMD_ARGS is not ignored silently."""
    assert "warning: GUNICORN_CMD_ARGS is ignored" in check(tmp_path, GUNICORN_CMD_ARGS="--workers 3")[1]


def test_on_reload_hook_in_the_gunicorn_config_causes_a_warning(tmp_path: Path) -> None:
    """A file with `on_reload` loads, although that hook never runs."""
    status, text = check(tmp_path, gunicorn="def on_reload(server): ...")
    assert status == 0
    assert "warning: gunicorn's hook on_reload never runs" in text

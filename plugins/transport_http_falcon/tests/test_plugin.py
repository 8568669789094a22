"""The plugin as the core sees it before it starts."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from raftkv_transport_http_falcon import plugin
from raftkv_transport_http_falcon.plugin import HttpSettings

from raftkv_core._util.schema import convert_table, fields
from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError
from raftkv_core.hookspecs import CommandPlugin, TransportPlugin
from raftkv_core.registry import Registry
from raftkv_server.process.launch_commands import prepare

LIBRARIES = ("falcon", "gunicorn", "httptools", "uvloop", "msgpack", "prometheus_client")


def registered(hook: Any) -> list[Any]:
    found: list[Any] = []
    hook(found.append)
    return found


def test_entry_point_registers_the_transport_and_its_commands() -> None:
    """The entry point registers the transport and its commands."""
    registry = Registry.discover()
    assert registry.transport("http").settings is HttpSettings
    assert {"status", "get", "put", "delete", "ls"} <= {command.name for command in registry.commands()}
    row = registry.find("transport", "http")
    assert row is not None
    assert (row.distribution, row.status) == ("raftkv", "ok")


def test_registering_the_plugin_imports_no_heavy_dependency() -> None:
    """This keeps `raftkv --help` fast, and a broken library only affects its users."""
    code = (
        "import sys, raftkv_transport_http_falcon.plugin as p; p.raftkv_register_transport(print);"
        f"found = set(sys.modules) & set({LIBRARIES}) - {{'msgpack'}}; assert not found, found"
    )
    subprocess.run([sys.executable, "-c", code], check=True, stdout=subprocess.DEVNULL)


def test_commands_can_be_loaded() -> None:
    """The function of each command exists."""
    registry = Registry.discover()
    for command in registered(plugin.raftkv_register_commands):
        assert isinstance(command, CommandPlugin)
        assert callable(registry.load(command))


def test_transport_is_started_with_the_current_python_interpreter() -> None:
    """The command line only depends on the settings."""
    transport = registered(plugin.raftkv_register_transport)[0]
    assert isinstance(transport, TransportPlugin)
    assert transport.command is not None
    assert list(transport.command(HttpSettings())) == [sys.executable, "-m", "raftkv_transport_http_falcon"]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, [("http", False), ("management", False)]),
        ({"token_file": "t"}, [("http", True), ("management", True)]),
        ({"join_token_file": "t"}, [("http", False), ("management", True)]),
        ({"tls_cert_file": "c", "tls_key_file": "k"}, [("http", False), ("management", False)]),
        ({"management_bind": ""}, [("http", False)]),
    ],
)
def test_plugin_reports_listener_addresses_and_whether_they_require_authentication(
    settings: dict[str, Any], expected: list[tuple[str, bool]]
) -> None:
    """Each listener has its address, and whether it is protected."""
    listeners = registered(plugin.raftkv_register_transport)[0].listeners(HttpSettings(**settings))
    assert [(listener.name, listener.protected) for listener in listeners] == expected
    assert listeners[0].bind == "127.0.0.1:8080"


def test_insecure_setting_applies_per_listener() -> None:
    """Allowing insecure access to one listener does not affect the other."""
    transport = registered(plugin.raftkv_register_transport)[0]
    settings = HttpSettings(bind="0.0.0.0:1", management_insecure=True, advertise="host:1")
    clients, management = transport.listeners(settings)
    assert (clients.insecure, clients.advertise, management.insecure) == (False, "host:1", True)


def test_every_setting_is_described() -> None:
    """Each description is one line, for the reference and new configuration files."""
    for name, field in fields(HttpSettings).items():
        assert field.description, name
        assert "\n" not in field.description


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"bind": "8080"}, "bind: expected host:port"),
        ({"bind": "unix:/tmp/x"}, "bind: expected host:port"),
        ({"management_bind": "127.0.0.1:8080"}, "use different ports"),
        ({"bind": ":8080", "management_bind": "127.0.0.1:8080"}, "use different ports"),
        ({"tls_cert_file": "cert.pem"}, "go together"),
        ({"tls_client_ca_file": "ca.pem"}, "needs tls_cert_file"),
        ({"keepalive_s": 30.0}, "below graceful_timeout_s"),
        ({"bodies_bytes_max": 4 << 20, "body_bytes_max": 8 << 20}, "must be at least body_bytes_max"),
        ({"body_bytes_max": 1 << 20}, "body_bytes_max"),
        ({"workers": -1}, "workers"),
        ({"wrokers": 2}, "workers"),
    ],
)
def test_conflicting_settings_are_refused(table: dict[str, Any], message: str) -> None:
    """They are refused when the configuration is read, and the error names the key."""
    with pytest.raises(Exception, match=message):
        convert_table(HttpSettings, table, "transport.http")


def test_two_listeners_on_port_zero_do_not_conflict() -> None:
    """The system chooses two different ports."""
    assert msgspec.convert({"bind": "127.0.0.1:0", "management_bind": "127.0.0.1:0"}, HttpSettings)


def test_default_worker_count_is_one_per_cpu_core_up_to_eight(monkeypatch: pytest.MonkeyPatch) -> None:
    """By default, there is one for each available core, up to 8."""
    for cores, workers in ((1, 1), (2, 2), (8, 8), (9, 8)):
        monkeypatch.setattr("os.sched_getaffinity", lambda _pid, cores=cores: set(range(cores)))
        assert HttpSettings().worker_count == workers
    assert HttpSettings(workers=3).worker_count == 3


def test_supervisor_waits_longer_than_the_graceful_timeout(tmp_path: Path) -> None:
    """The supervisor waits longer for gunicorn than gunicorn for its workers."""
    registry = Registry.discover()
    options = {"node.data_dir": str(tmp_path), "node.bootstrap": True, "transport.http.graceful_timeout_s": 3_600.0}
    config = load_config(None, environ={}, options=options, registry=registry).config
    launch = prepare(config, registry)
    launch.close()
    assert launch.transport_stop_s > 3_600.0


@pytest.mark.parametrize("key", ["token_file", "join_token_file", "tls_cert_file"])
def test_unusable_file_is_reported_before_the_node_starts(tmp_path: Path, key: str) -> None:
    """The error names the key, and comes before the data directory is created."""
    (tmp_path / "empty").touch()
    settings = dict.fromkeys([key, "tls_key_file"] if key == "tls_cert_file" else [key], str(tmp_path / "empty"))
    options: dict[str, Any] = {"node.data_dir": str(tmp_path / "data"), "node.bootstrap": True}
    options |= {f"transport.http.{name}": value for name, value in settings.items()}
    registry = Registry.discover()
    config = load_config(None, environ={}, options=options, registry=registry).config
    with pytest.raises(ConfigError, match=rf"^\[transport\.http\] {key}"):
        prepare(config, registry)
    assert not (tmp_path / "data").exists()

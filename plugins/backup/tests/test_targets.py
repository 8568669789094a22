"""Settings and buckets. Every bucket here has an endpoint on loopback and static credentials: without them, the
library would ask a cloud's metadata address."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from raftkv_backup import api, target
from raftkv_backup.address import read_credentials
from raftkv_backup.errors import TargetError

from plugins.backup.tests.rig import SECRET, write_credentials
from raftkv_core.errors import ConfigError
from raftkv_testing.ports import free_ports
from tests.support.commands import said_here


class Handler(BaseHTTPRequestHandler):
    """Refuses and quotes the credentials, or under /bucket/forgetful takes an object and returns another."""

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        body = f"<Error><Code>SignatureDoesNotMatch</Code>{self.headers['authorization']} {SECRET}</Error>".encode()
        self.send_response(200 if "forgetful" in self.path else 403)
        self.send_header("content-length", str(len(body)))
        self.send_header("etag", '"1"')
        self.send_header("last-modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT

    def log_message(self, *_given: Any) -> None:
        pass


@pytest.fixture
def port(monkeypatch: Any) -> Iterator[int]:
    monkeypatch.setitem(target._RETRIES, "max_retries", 0)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server.server_port
        server.shutdown()


def test_errors_give_the_reason_and_no_credential(port: int, tmp_path: Path, capfd: Any) -> None:
    """Not in a traceback either, nor on standard error."""
    for changed, reason in (
        ({}, "it answers 403 SignatureDoesNotMatch"),
        ({"AWS_ENDPOINT_URL": f"http://me:{SECRET}@127.0.0.1:{free_ports(1)[0]}"}, "Connection refused"),
        ({"AWS_ALLOW_HTTP": "false"}, "set AWS_ALLOW_HTTP=true"),
        ({"AWS_SKIP_SIGNATURE": SECRET}, "check the endpoint and the credentials"),
        ({"AWS_MISTAKE": SECRET}, "a variable in the credentials file is unknown"),
        ({"AWS_SESSION_TOKEN": f'"{SECRET}\\n"'}, "check the endpoint and the credentials"),
    ):
        with pytest.raises(TargetError, match=reason) as raised:
            target.Target("s3://bucket/prod", write_credentials(tmp_path, port, **changed)).put("a", b"1")
        assert SECRET not in "".join((*traceback.format_exception(raised.value), *capfd.readouterr()))


def test_an_upload_is_read_back(port: int, tmp_path: Path) -> None:
    """A target that says yes is not believed."""
    with pytest.raises(TargetError, match="does not return a as it was uploaded"):
        target.Target("s3://bucket/forgetful", write_credentials(tmp_path, port)).put("a", b"1")


def test_addresses_and_credentials_are_checked_without_a_request(tmp_path: Path) -> None:
    """The first text of a credentials file sets nothing."""
    assert api.check_address("s3://bucket/a/b.c/") == "s3://bucket/a/b.c"
    assert api.check_address("here/") == str(Path.cwd() / "here")
    for address in ("", "s3://", "s3:/b", "s3://b/../c", "s3://a:b@c", "az://c?sig=x", "https://host/b", "/a\nb"):
        with pytest.raises(ConfigError, match="must be a folder"):
            api.check_address(address)
    for address in ("s3://b", "gs://b", "az://b"):
        (file := tmp_path / "credentials").write_text(api.credentials_template(address))
        assert read_credentials(address, file) == {}


@pytest.mark.lmdb
@pytest.mark.http
@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("", ""),
        (f'target = "s3://me:{SECRET}@bucket"', "belong in the credentials file"),
        ('target = "backups"', "absolute path"),
        (f'recipients = ["AGE-SECRET-KEY-1{SECRET}"]', "public key"),
        ('keep = "daily"', "all for 2 days"),
        ("interval_s = 300", "late_after_s"),
        ('credentials_file = "none"', "cannot read the credentials file"),
        ('credentials_file = "wrong"', "AWS_NAME=VALUE"),
    ],
)
def test_wrong_settings_are_refused(line: str, remedy: str, tmp_path: Path) -> None:
    """The check makes no request, so a target that is away does not stop a node."""
    lines = {"target": 'target = "s3://bucket"', "recipients": f'recipients = ["{api.make_key()[1]}"]'}
    lines[line.partition(" ")[0]] = line
    (tmp_path / "wrong").write_text(SECRET)
    (file := tmp_path / "raftkv.toml").write_text(
        "\n".join(['service.use = ["backup"]\n[service.backup]', *lines.values()])
    )
    ended = said_here("config", "check", file)
    assert (ended.returncode, remedy in ended.stderr, SECRET in ended.stderr) == (2 * bool(line), True, False), ended

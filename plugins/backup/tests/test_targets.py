"""Settings and buckets. Every bucket here has an endpoint on loopback and static credentials: without them, the
library would ask a cloud's metadata address."""

from __future__ import annotations

import os
import re
import threading
import traceback
from collections.abc import Iterator
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar

import obstore
import pytest
from raftkv_backup import cli_operations, s3_options, target
from raftkv_backup.errors import TargetError
from raftkv_backup.target_address import read_credentials, variable_prefix

from plugins.backup.tests.rig import SECRET, write_credentials
from raftkv_core.errors import ConfigError
from raftkv_testing.ports import free_ports
from tests.support.commands import said_here


class Handler(BaseHTTPRequestHandler):
    """Refuses and quotes the credentials, or under /bucket/forgetful takes an object and returns another. Under
    /bucket/forgetful/locked, a put needs a checksum."""

    seen: ClassVar[list[str]] = []

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        body = f"<Error><Code>SignatureDoesNotMatch</Code>{self.headers['authorization']} {SECRET}</Error>".encode()
        status = 200 if "forgetful" in self.path else 403
        self.seen.append(f"{self.requestline}\n{self.headers}")
        if "locked" in self.path:
            is_refused = self.command == "PUT" and "x-amz-checksum-sha256" not in self.headers
            status, body = (400, b"Content-MD5 is required") if is_refused else (200, b"1")
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.send_header("etag", '"1"')
        self.send_header("last-modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_DELETE = do_PUT

    def log_message(self, *_given: Any) -> None:
        pass


@pytest.fixture
def port(monkeypatch: Any) -> Iterator[int]:
    monkeypatch.setitem(s3_options._RETRIES, "max_retries", 0)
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
        ({"AWS_SKIP_SIGNATURE": SECRET}, "AWS_SKIP_SIGNATURE in the credentials file has a wrong value"),
        ({"AWS_MISTAKE": SECRET}, "AWS_MISTAKE in the credentials file is unknown"),
        ({"AWS_TIMEOUT": "30"}, "AWS_TIMEOUT in the credentials file must be a time with its unit"),
        ({"AWS_PROXY_URL": SECRET}, "AWS_PROXY_URL in the credentials file must be a URL"),
        ({"AWS_CA_BUNDLE": str(tmp_path / "none")}, "cannot read the file in AWS_CA_BUNDLE"),
        ({"AWS_SESSION_TOKEN": f'"{SECRET}\\n"'}, "check the endpoint and the credentials"),
    ):
        with pytest.raises(TargetError, match=reason) as raised:
            target.Target("s3://bucket/prod", write_credentials(tmp_path, port, **changed)).put("a", b"1")
        assert SECRET not in "".join((*traceback.format_exception(raised.value), *capfd.readouterr()))


def test_upload_fails_if_reading_it_back_returns_other_data(port: int, tmp_path: Path) -> None:
    """A success response from the target is not trusted."""
    with pytest.raises(TargetError, match="returns other data for a than was uploaded"):
        target.Target("s3://bucket/forgetful", write_credentials(tmp_path, port)).put("a", b"1")


def test_upload_and_delete_work_on_an_object_lock_bucket_without_bulk_delete(port: int, tmp_path: Path) -> None:
    """This server has no bulk delete."""
    locked = target.Target("s3://bucket/forgetful/locked", write_credentials(tmp_path, port))
    locked.put("a", b"1")
    locked.delete(["a"])
    assert [each.split()[0] for each in Handler.seen[-4:]] == ["PUT", "PUT", "GET", "DELETE"]


def test_credentials_file_is_not_mixed_with_environment_credentials(
    port: int, tmp_path: Path, monkeypatch: Any
) -> None:
    """Unless the file has no identity. Its proxy and timeout count, and the shell's never do."""
    shell = {"AWS_SESSION_TOKEN": "of-the-shell", "AWS_ACCESS_KEY_ID": "shell", "AWS_SECRET_ACCESS_KEY": "shell"}
    shell |= {"AWS_CONNECT_TIMEOUT": "30", "AWS_CA_BUNDLE": str(tmp_path / "none")}
    for name, value in shell.items():
        monkeypatch.setenv(name, value)
    more = {"AWS_PROXY_URL": f"http://127.0.0.1:{port}", "AWS_TIMEOUT": "1min"}
    for keys in ({}, {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}):
        target.Target("s3://bucket/forgetful", write_credentials(tmp_path, port, **more, **keys)).get("a")
        assert ("shell" in Handler.seen[-1], Handler.seen[-1].startswith("GET http://")) == (bool(keys), True)
    assert shell.items() <= os.environ.items()


@pytest.mark.parametrize(
    "in_file",
    [
        ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY"),
        ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "ENDPOINT", "DEFAULT_REGION"),
        ("ACCESS_KEY_ID",),
        ("SECRET_ACCESS_KEY",),
        ("ENDPOINT",),
    ],
)
@pytest.mark.parametrize("endpoint", ["ENDPOINT", "ENDPOINT_URL", "ENDPOINT_URL_S3"])
def test_environment_supplies_options_missing_from_the_credentials_file(
    in_file: tuple[str, ...], endpoint: str, monkeypatch: Any
) -> None:
    """And no more, under any of its names. A signed URL shows where a request would go, without making one."""
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "REGION"):
        monkeypatch.setenv(f"AWS_{name}", "shell")
    monkeypatch.setenv(f"AWS_{endpoint}", "https://127.0.0.1/shell")
    variables = {f"AWS_{name}": "https://127.0.0.1/file" if name == "ENDPOINT" else "file" for name in in_file}
    store: Any = s3_options.open_bucket("s3://bucket", variables)
    url = obstore.sign(store, "GET", "a", timedelta(minutes=1))
    path, key, region = (
        "file" if each in in_file else "shell" for each in ("ENDPOINT", "ACCESS_KEY_ID", "DEFAULT_REGION")
    )
    assert re.match(rf"https://127.0.0.1/{path}/bucket/a\?.*Credential={key}%2F\d+%2F{region}%2F", url), url


@pytest.mark.long
@pytest.mark.parametrize(("scheme", "module"), [("s3", "aws"), ("gs", "gcs"), ("az", "azure")])
def test_each_obstore_option_is_accepted_or_refused_without_a_panic(
    scheme: str, module: str, port: int, tmp_path: Path, capfd: Any
) -> None:
    """None causes a panic. Opening a bucket makes no request."""
    url, address = f"http://127.0.0.1:{port}", f"{scheme}://bucket"
    fixed = {
        "s3": write_credentials(tmp_path, port).read_text(),
        "gs": f"GOOGLE_BASE_URL={url}\nGOOGLE_SKIP_SIGNATURE=true\n",
        "az": f"AZURE_STORAGE_ENDPOINT={url}\nAZURE_STORAGE_ACCOUNT_NAME=a\nAZURE_STORAGE_ACCOUNT_KEY=YQ==\n",
    }[scheme]
    own, client = (Path(obstore.__file__).with_name("_store") / f"_{name}.pyi" for name in (module, "client"))
    prefix = variable_prefix(address)
    names = {*re.findall(rf"`({prefix}\w+)`", own.read_text())}
    names |= {prefix + name.upper() for name in re.findall(r"(?m)^    (\w+): ", client.read_text())}
    assert len(names) > 20
    for name in sorted(names):
        value = "5s" if name.endswith(("TIMEOUT", "INTERVAL")) else url if re.search("URL|ENDPOINT", name) else "true"
        (tmp_path / "all.env").write_text(f"{fixed}{name}={value}\n")
        try:
            target.Target(address, tmp_path / "all.env")
        except TargetError as error:
            print(name, error)
    said = "".join(capfd.readouterr())
    assert not re.search("(?i)panic|check the endpoint", said), said


def test_addresses_and_credentials_are_checked_without_a_request(tmp_path: Path) -> None:
    """The first text of a credentials file sets nothing."""
    assert cli_operations.check_address("s3://bucket/a/b.c/") == "s3://bucket/a/b.c"
    assert cli_operations.check_address("here/") == str(Path.cwd() / "here")
    for address in ("", "s3://", "s3:/b", "s3://b/../c", "s3://a:b@c", "az://c?sig=x", "https://host/b", "/a\nb"):
        with pytest.raises(ConfigError, match="must be a folder"):
            cli_operations.check_address(address)
    for address in ("s3://b", "gs://b", "az://b"):
        (file := tmp_path / "credentials").write_text(cli_operations.credentials_template(address))
        assert read_credentials(address, file) == {}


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
def test_config_check_rejects_invalid_backup_settings(line: str, remedy: str, tmp_path: Path) -> None:
    """The check makes no request, so an unreachable target does not stop a node."""
    lines = {"target": 'target = "s3://bucket"', "recipients": f'recipients = ["{cli_operations.make_key()[1]}"]'}
    lines[line.partition(" ")[0]] = line
    (tmp_path / "wrong").write_text(SECRET)
    (file := tmp_path / "raftkv.toml").write_text(
        "\n".join(['service.use = ["backup"]\n[service.backup]', *lines.values()])
    )
    ended = said_here("config", "check", file)
    assert (ended.returncode, remedy in ended.stderr, SECRET in ended.stderr) == (2 * bool(line), True, False), ended


def test_upload_to_a_directory_is_synced_with_its_parents(tmp_path, syncs):
    """A power loss cannot remove an object that a manifest may already name."""
    target.Target(str(tmp_path)).put("series/part", b"data")
    assert syncs.take() == ["mkdir series", "write series/part", "sync series/part", "sync series", "sync ."]

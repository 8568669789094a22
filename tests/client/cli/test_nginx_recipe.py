"""The manual's recipe for an upstream list, with a real nginx."""

from __future__ import annotations

import os
import shlex
import subprocess
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest

from raftkv_testing.deployment import free_ports
from raftkv_testing.waiting import wait_for
from tests.support.commands import RAFTKV
from tools.docs.check import ROOT
from tools.docs.examples import blocks

CONFIG = """
daemon off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    upstream web { include web.servers; }
    server { listen 127.0.0.1:%d; location / { proxy_pass http://web; } }
    server { listen 127.0.0.1:%d; return 204; }
}
"""


@pytest.mark.long
@pytest.mark.needs("nginx")
def test_nginx_routes_to_a_backend_only_while_its_leased_key_exists(served, db, tmp_path):
    """A backend gets requests while it is registered, and a value that is no address is left out."""
    front, back = free_ports(2)
    nginx = f"nginx -p {tmp_path} -c nginx.conf -e error.log"
    script, commands = [block.body for block in blocks(ROOT / "docs/use/recipes.md")][-2:]
    watch, lease = (
        commands.replace("10.0.0.5:8000", f"127.0.0.1:{back}").replace("./server", "sleep 600").splitlines()
    )
    (tmp_path / "upstream.sh").write_text(
        script.replace("nginx -s", f"{nginx} -s").replace("/etc/nginx", str(tmp_path))
    )
    (tmp_path / "nginx.conf").write_text(CONFIG % (front, back))
    for number, value in enumerate(["127.0.0.1:1;\nnonsense", "127.0.0.1:0", "127.0.0.1:80800"]):
        db.put(f"services/web/bad-{number}", value)

    @contextmanager
    def running(line):
        name, *words = shlex.split(line, comments=True)
        environ = {**os.environ, "RAFTKV_URL": f"127.0.0.1:{served.port}"}
        with subprocess.Popen(
            [*(RAFTKV if name == "raftkv" else [name]), *words], cwd=tmp_path, env=environ
        ) as process:
            try:
                yield
            finally:
                process.terminate()

    def fetch_status():
        try:
            with closing(HTTPConnection("127.0.0.1", front)) as connection:
                connection.request("GET", "/")
                return connection.getresponse().status
        except ConnectionError:  # nginx is starting or reloading
            return None

    with running(watch):
        wait_for((tmp_path / "web.servers").exists, "the first list")
        with running(nginx):
            wait_for(lambda: fetch_status() == 502, "nginx without backends")
            with running(lease):
                wait_for(lambda: fetch_status() == 204, "the backend's response")
                # With a second entry, nginx would stop using the backend for ten seconds after one error.
                assert (tmp_path / "web.servers").read_text() == f"server 127.0.0.1:{back};\n"
            wait_for(lambda: fetch_status() == 502, "the backend's removal")

"""The company's server for the example plugins: it knows one opaque token, and prints the changes that it gets."""

from __future__ import annotations

import json
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

HOST, PORT = "192.0.2.100", 8082
"""The admin's machine in `hosts.sh`."""
TOKEN = "opaque"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.send_response(200)
        self.end_headers()
        if self.path == "/changes":
            print(body, flush=True)
        else:
            facts = {"active": body == f"token={TOKEN}", "client_id": "red", "exp": int(time.time()) + 3600}
            self.wfile.write(json.dumps(facts).encode())


if __name__ == "__main__":
    ThreadingHTTPServer((HOST, PORT), Handler).serve_forever()

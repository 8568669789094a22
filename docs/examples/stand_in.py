"""Stands in for the servers that the example plugins call: `python stand_in.py HOST:PORT`.

It prints what a webhook posts, and as an OAuth server it knows the token `sesame`.
"""

import json
import sys
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(200)
        self.end_headers()
        if body.startswith(b"token="):  # the path has the name of the plugin
            facts = {"active": body == b"token=sesame", "client_id": "deploy", "exp": time.time() + 600}
            self.wfile.write(json.dumps(facts).encode())
        else:
            print(body.decode(), flush=True)


if __name__ == "__main__":
    host, port = sys.argv[1].split(":")
    with HTTPServer((host, int(port)), Handler) as server, suppress(KeyboardInterrupt):
        print("listening", flush=True)
        server.serve_forever()

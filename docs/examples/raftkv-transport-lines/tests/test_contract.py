from urllib.parse import quote_from_bytes, unquote_to_bytes

from raftkv_transport_lines import LINES

from raftkv_core import errors
from raftkv_testing.transport import Client, Got, TransportContract, open_socket


class LinesClient(Client):
    def __init__(self, address, hello):
        self.socket = open_socket(address)
        self.answers = self.socket.makefile("rb")
        self.socket.sendall(hello)

    def ask(self, verb, *words):
        self.socket.sendall(" ".join([verb, *map(quote_from_bytes, words)]).encode() + b"\n")
        answer = self.answers.readline()
        if answer == b"ok\n":  # to the token
            answer = self.answers.readline()
        if not answer.endswith(b"\n"):
            raise ConnectionError("the server hung up")
        status, *rest = answer[:-1].decode().split(" ")
        if status not in {"ok", "none"}:
            raise getattr(errors, status)(" ".join(rest))
        return rest

    def put(self, key, value):
        return int(self.ask("put", key, value)[0])

    def get(self, key, **_options):
        revision, *value = self.ask("get", key)
        return Got(unquote_to_bytes(value[0]) if value else None, int(revision))

    def close(self):
        self.answers.close()
        self.socket.close()


class TestLines(TransportContract):
    plugin = LINES
    settings = {"bind": "127.0.0.1:{port}", "workers": 2}
    claims = frozenset({"credentials"})

    def connect(self, address, *, credential):
        return LinesClient(address, b"token secret\n" if credential else b"")

    def connect_with_token(self, address, token):
        return LinesClient(address, f"token {token}\n".encode())

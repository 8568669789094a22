import http.client
import json
from base64 import b64decode
from urllib.parse import quote_from_bytes

from raftkv_transport_consul import CONSUL

from raftkv_core import errors
from raftkv_testing.transport import Client, Got, TransportContract, open_socket


class ConsulClient(Client):
    def __init__(self, address, token):
        self.http = http.client.HTTPConnection(*address)
        self.http.sock, self.http.auto_open = open_socket(address), False
        self.headers = {"X-Consul-Token": token}

    def request(self, method, key, query="", body=None):
        try:
            self.http.request(method, f"/v1/kv/{quote_from_bytes(key, safe='')}{query}", body, self.headers)
            response = self.http.getresponse()
            text = response.read().decode()
        except http.client.HTTPException as error:
            raise ConnectionError(repr(error)) from error
        if response.status not in (200, 404):
            raise getattr(errors, text.partition(":")[0], errors.InvalidRequest)(text)
        return json.loads(text), int(response.headers["X-Consul-Index"])

    def put(self, key, value):
        return self.request("PUT", key, body=value)[1]

    def get(self, key, **_options):
        entries, revision = self.request("GET", key)
        return Got(b64decode(entries[0]["Value"] or "") if entries else None, revision)

    def delete(self, key):
        return self.request("DELETE", key)[1]

    def create(self, key, value):
        is_created, revision = self.request("PUT", key, "?cas=0", value)
        if not is_created:
            raise errors.Refused("the key exists")
        return revision

    def close(self):
        self.http.close()


class TestConsul(TransportContract):
    plugin = CONSUL
    settings = {"bind": "127.0.0.1:{port}", "workers": 1, "graceful_timeout_s": 6.0}
    claims = frozenset({"delete", "compare", "credentials"})
    drops_abandoned = True

    def connect(self, address, *, credential):
        return ConsulClient(address, "secret" if credential else "")

    def connect_with_token(self, address, token):
        return ConsulClient(address, token)

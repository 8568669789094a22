import io
import json

import pytest

from raftkv_core.registry import Registry
from raftkv_testing.sign_in import SignInContract


class TestIntrospect(SignInContract):
    plugin = Registry.discover().extension("sign_in", "introspect")
    settings = {"url": "unused"}
    name = "deploy"

    @pytest.fixture(autouse=True)
    def _issuer(self, monkeypatch):
        def answer(_url, form, timeout):
            return io.StringIO(json.dumps(self.issued.get(form, {"active": False})))

        self.issued = {}
        monkeypatch.setattr("raftkv_introspect.urlopen", answer)

    def credential(self, expires_s):
        token = b"opaque-%d" % expires_s
        self.issued[b"token=" + token] = {"active": True, "client_id": "deploy", "exp": expires_s}
        return token

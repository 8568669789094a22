import hmac

import pytest

from raftkv_core.registry import Registry
from raftkv_testing.sign_in import SignInContract


class TestBadges(SignInContract):
    plugin = Registry.discover().extension("sign_in", "badges")
    name = "deploy"

    @pytest.fixture(autouse=True)
    def _secret(self, tmp_path):
        (tmp_path / "secret").write_text("secret")
        self.settings = {"secret_file": str(tmp_path / "secret")}

    def credential(self, expires_s):
        text = f"deploy:{expires_s}".encode()
        return text + b":" + hmac.new(b"secret", text, "sha256").hexdigest().encode()

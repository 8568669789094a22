"""The sign-in keeps the contract, with keys from an address."""

import pytest
from raftkv_auth_jwt.plugin import JWT

from plugins.auth_jwt.tests.issuer import table, token
from raftkv_testing.sign_in import SignInContract


class TestJwt(SignInContract):
    plugin = JWT
    name = "deploy"

    @pytest.fixture(autouse=True)
    def _settings(self, issuer):
        self.settings = table(jwks_url=issuer.url)

    def credential(self, expires_s):
        return token(exp=expires_s)

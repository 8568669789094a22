import pytest

from plugins.auth_jwt.tests.issuer import Issuer


@pytest.fixture
def issuer():
    with Issuer() as running:
        yield running

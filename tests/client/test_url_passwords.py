"""A password in a URL appears in no message."""

from __future__ import annotations

import pytest

from raftkv_client import Client
from raftkv_client.cli.connection_options import CliClient
from raftkv_client.connections.nodes import mask_passwords


@pytest.mark.parametrize(
    "password", ["secret", "secret/secret", "secret,secret", "secret@secret", "[secret]", "1#secret"]
)
@pytest.mark.parametrize("url", ["http://anna:{}@a:1", "anna:{}@a:1", "b:2, redis://:{}@a:1/0"])
def test_error_for_an_invalid_url_masks_its_password(url, password):
    """Unescaped characters in the password reveal no part of it."""
    for urls in (url.format(password), [url.format(password)]):
        with pytest.raises(ValueError, match=r":\*\*\*@a:1") as raised:
            Client(urls)
        assert "secret" not in str(raised.value)


def test_error_for_a_url_with_a_query_masks_the_query():
    """Other stores take a token there."""
    with pytest.raises(ValueError, match=r"not 'http://a:1/\?\*\*\*'$"):
        Client("http://a:1/?token=secret")


def test_url_with_only_a_password_works(served):
    """`repr` and the commands that the command line suggests mask the password."""
    url = f"http://:secret@127.0.0.1:{served.port}"
    with Client(url) as db:
        assert db.put("a/b", "1") == 1
        assert repr(db) == f"Client('http://:***@127.0.0.1:{served.port}')"
    assert CliClient(url, None, None).options == ["--url", url.replace("secret", "***")]


@pytest.mark.parametrize(
    "urls", ["file:./a@b", "memory:a:b@c", "a:1,:***@b:2,:***@c:3", "http://[::1]:1,http://:***@b"]
)
def test_masking_keeps_hosts_and_paths(urls):
    """Neither a port in a list nor a folder with an @ is mistaken for a password."""
    assert mask_passwords(urls) == urls

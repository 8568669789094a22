"""Configuration, tokens and the cluster's secret are read correctly, whichever editor saved them."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv_core._util.text_files import read_text, read_tokens
from raftkv_core.config import load_config
from raftkv_core.config.cluster_secret import make_secret, read_secret
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry

MARK = b"\xef\xbb\xbf"


@pytest.mark.parametrize("content", [b"a\n# b\n", MARK + b"a\n# b\n", MARK + b"a\r\n# b\r\n", b"a\r# b\r"])
def test_byte_order_mark_and_line_endings_are_normalized(tmp_path: Path, content: bytes) -> None:
    """A byte-order mark and a system's line ends are not part of the text."""
    (tmp_path / "file").write_bytes(content)
    assert read_text(tmp_path / "file") == "a\n# b\n"


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ("token".encode("utf-16"), "line 1 of .* is not UTF-8 text; save the file as UTF-8"),
        ("token".encode("utf-16-be"), "line 1 of .* has a NUL character; save the file as UTF-8"),
        (MARK + "a\r\nb\ré".encode("latin-1"), "line 3 of .* is not UTF-8 text; save the file as UTF-8"),
        (None, "cannot be read: No such file"),
    ],
)
def test_non_utf_8_file_is_refused_with_a_remedy(tmp_path: Path, content: bytes | None, said: str) -> None:
    """The encoding is never guessed. The message says what to do, and quotes nothing from the file."""
    file = tmp_path / "file"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(ConfigError, match=said) as refused:
        read_tokens(file)
    assert str(file) in str(refused.value)


def test_token_file_with_a_byte_order_mark_is_parsed_correctly(tmp_path: Path) -> None:
    """Windows editors save a token file with a byte-order mark."""
    (tmp_path / "tokens").write_bytes(MARK + b"first \r\n\r\n# mine\r\n\tsecond")
    assert read_tokens(tmp_path / "tokens") == [b"first", b"second"]


def test_configuration_saved_on_windows_parses_identically(tmp_path: Path) -> None:
    """A byte-order mark and Windows line ends do not change the configuration."""
    (tmp_path / "raftkv.toml").write_bytes(MARK + b'[node]\r\nid = "a"\r\n[storage]\r\nuse = "memory"\r\n')
    found = load_config(tmp_path / "raftkv.toml", environ={}, options={}, registry=Registry.discover())
    assert (found.config.node.id, found.config.storage.name) == ("a", "memory")
    assert found.origins["storage.use"].endswith("raftkv.toml:4")


def test_secret_ignores_bytes_added_by_editors(tmp_path: Path) -> None:
    """Bytes that an editor adds on one machine do not lock a node out."""
    file = tmp_path / "secret"
    assert make_secret(file)
    secret = read_secret(str(file))
    assert len(secret) == 64
    file.write_bytes(MARK + secret + b" \r\n")
    assert read_secret(str(file)) == secret


@pytest.mark.parametrize(
    ("content", "said"),
    [(b"too short\n", "has 9 bytes; at least 16"), (None, "cannot be read"), (b"\xff\xfet\0o\0o\0", "not UTF-8")],
)
def test_unusable_secret_is_refused_without_being_shown(tmp_path: Path, content: bytes | None, said: str) -> None:
    """The error names the key, the file and the command that makes a secret, and never shows the secret."""
    file = tmp_path / "secret"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(
        ConfigError, match=f"^cluster.secret_file.*{said}.*`raftkv config secret` creates one"
    ) as refused:
        read_secret(str(file))
    assert "too short" not in str(refused.value)
    assert read_secret("") == b""

"""A file of tokens may change while a transport runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv_core.errors import ConfigError
from raftkv_server.auth.token_files import TokenFile


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(TokenFile, "CHECK_INTERVAL_S", 0.0)
    path = tmp_path / "tokens"
    path.write_text("old")
    return path


def test_token_file_change_takes_effect_at_once(file: Path) -> None:
    """The new token is accepted and the old one is not, also if the whole file was replaced."""
    tokens = TokenFile(file)
    assert tokens.allows(b"old")
    file.write_text("newer")
    assert tokens.allows(b"newer")
    assert not tokens.allows(b"old")
    replacement = file.with_name("replacement")
    replacement.write_text("newest")
    replacement.replace(file)
    assert tokens.allows(b"newest")


def test_deleted_token_file_rejects_all_tokens(file: Path) -> None:
    """All tokens are refused until the file is back."""
    tokens = TokenFile(file)
    file.unlink()
    assert not tokens.allows(b"old")
    file.write_text("old")
    assert tokens.allows(b"old")


@pytest.mark.parametrize("content", ["", "\n\n", "# only a comment\n"])
def test_empty_token_file_is_rejected_at_startup(file: Path, content: str) -> None:
    """An empty file must not mean that no token is required."""
    file.write_text(content)
    with pytest.raises(ConfigError, match="contains no token"):
        TokenFile(file)


def test_missing_token_file_is_refused_at_start(file: Path) -> None:
    """The error names the remedy."""
    with pytest.raises(ConfigError, match="No such file or directory; expected one token per line"):
        TokenFile(file.with_name("missing"))

"""Recognizes secrets in a configuration, and masks them wherever it is shown."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

__all__ = ["MASK", "is_secret", "mask_secrets"]

MASK: Final = "********"

_SECRET = re.compile(r"(^|_)(token|secret|password|passphrase|credential|private_key|api_key)s?$")
_ALSO_MASKED = re.compile(
    r"(^|_)(auth|authorization|cookie|header|passwd|pass|pwd|apikey"
    r"|(secret|access|account|auth|client|encryption|hmac|license|master|routing|shared|signing)_key)s?$"
)
_WORD_BOUNDARY = re.compile(r"[-. ]|(?<=[a-z])(?=[A-Z])")
_URL = re.compile(
    r"(?P<scheme>\b[a-z][a-z0-9+.-]*://)(?P<user>\S*@)?(?P<host>[^/?#\s]*)(?P<path>[^?#\s]*)(?P<query>\S*)", re.I
)
_TOKEN_IN_PATH = re.compile(r"[\w:-]{20,}")
"""Matches a long segment of a URL's path, which is where webhooks carry their credential."""
_INLINE = (
    re.compile(r"((?:password|pwd|secret|token|\Bkey|-key)\s*=\s*|\bbearer\s+)('[^']*'|[^\s;]+)", re.I),
    re.compile(r"^([\w.-]+:)\S+(?=@(tcp|unix)\()"),  # MySQL's user:password@tcp(host)
    re.compile(r"((?:authorization|cookie|-key|-token):\s*).+", re.I),
    re.compile(r"(PRIVATE KEY-----).+", re.S),
)
"""Patterns for credentials in connection strings, headers and PEM. The secret follows the first capture group."""


def is_secret(key: str) -> bool:
    """Return whether the key's name suggests a secret.

    Members compare checksums of all other options, so the result must not change between releases.
    """
    return bool(_SECRET.search(key))


def mask_secrets(value: Any, key: str = "", *, is_hidden: bool = False) -> Any:
    """Return a copy of the configuration value of `key` with every possible credential masked.

    If a key's name suggests a credential, such as `headers`, all values nested under that key are masked.
    `is_hidden` says that an enclosing key has such a name.
    """
    snake_case_key = _WORD_BOUNDARY.sub("_", key).lower()
    is_hidden = is_hidden or is_secret(snake_case_key) or bool(_ALSO_MASKED.search(snake_case_key))
    if isinstance(value, Mapping):
        return {inner: mask_secrets(item, str(inner), is_hidden=is_hidden) for inner, item in value.items()}
    if isinstance(value, list | tuple):
        return [mask_secrets(item, is_hidden=is_hidden) for item in value]
    is_flag = isinstance(value, bool)
    if is_hidden and value and not is_flag:
        return MASK
    return _mask_credentials_in_text(value) if isinstance(value, str) else value


def _mask_credentials_in_text(text: str) -> str:
    text = _URL.sub(_mask_url, text)
    for pattern in _INLINE:
        text = pattern.sub(rf"\1{MASK}", text)
    return text


def _mask_url(url: re.Match[str]) -> str:
    """Return the matched URL with its user, its query or fragment, and any token in an HTTP path masked."""
    scheme, user, host, path, query = url.group("scheme", "user", "host", "path", "query")
    if user and "?" in user:
        # The @ may be part of a password or of the query, so any part could be a secret.
        return scheme + MASK
    if user:
        user = f"{MASK}@"
    if scheme.lower().startswith("http"):
        path = _TOKEN_IN_PATH.sub(MASK, path)
    if query:
        delimiter = query[0]
        query = delimiter + MASK
    return f"{scheme}{user or ''}{host}{path}{query}"

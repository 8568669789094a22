"""Random text for tests."""

from __future__ import annotations

from hypothesis import strategies as st

__all__ = ["text"]

_CHARACTERS = st.characters(exclude_categories=("Cs",))
"""All characters that UTF-8 can encode. Finding them by codec, as `st.text` does, takes seconds."""


def text(*, min_size: int = 0, max_size: int | None = None) -> st.SearchStrategy[str]:
    """Draw the same texts as `st.text`."""
    return st.text(_CHARACTERS, min_size=min_size, max_size=max_size)

""" "Did you mean …?": errors about an unknown word suggest the most similar known one.

>>> did_you_mean("lmbd", ["lmdb", "memory"])
" Did you mean 'lmdb'?"
>>> did_you_mean("redis", ["lmdb", "memory"])
''
"""

from __future__ import annotations

from collections.abc import Iterable

__all__ = ["did_you_mean", "nearest"]


def nearest(word: str, known: Iterable[str]) -> str:
    """Return the known word that is most similar to `word`, or "" if none is."""
    from difflib import get_close_matches  # noqa: PLC0415  (only needed for errors)

    by_folded = {name.casefold(): name for name in known}
    matches = get_close_matches(word.casefold(), by_folded, n=1, cutoff=0.6)
    return by_folded[matches[0]] if matches else ""


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a "Did you mean …?" sentence to append to an error, or "" if no known word is similar."""
    name = nearest(word, known)
    return f" Did you mean {name!r}?" if name else ""

"""Reads the weights in an Accept header, as in `application/json;q=0.5, application/msgpack`."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from falcon.errors import InvalidMediaType
from falcon.util.mediatypes import quality

__all__ = ["weigh"]

_ACCEPT_CHARACTERS_MAX: Final = 1_024
"""Falcon caches the headers that it has parsed, so longer ones are not passed to it."""


def weigh(accept: str, *media_types: str) -> list[float]:
    """Return the weight of each media type, from 0 to 1. A malformed or overlong header gives 1 for all."""
    if len(accept) <= _ACCEPT_CHARACTERS_MAX:
        with suppress(InvalidMediaType):
            return [quality(media_type, accept) for media_type in media_types]
    return [1.0] * len(media_types)

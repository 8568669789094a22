"""Types and constants for members, shared by the server and the commands. It imports neither."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

__all__ = ["ADD_S", "CHANGE_S", "Members", "voters"]

Members = Sequence[dict[str, Any]]
"""The members as in the JSON answer."""

ADD_S: Final = 600.0
"""Default timeout for adding a member, which first gets a copy of the whole store."""
CHANGE_S: Final = 30.0


def voters(found: Members) -> dict[str, str]:
    """The addresses of the voting members by node id."""
    return {each["node_id"]: each["address"] for each in found if each["role"] != "learner"}

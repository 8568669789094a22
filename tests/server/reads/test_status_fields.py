"""Each field of the status reaches only its audience."""

from __future__ import annotations

from typing import TypedDict

import pytest

from raftkv_server.reads import status_fields
from raftkv_server.reads.status_fields import Audience, visible_to

STATUS = {
    "role": "leader",
    "digest": "ab",
    "figures": {"log": {}},
    "scrub": {"state": "idle", "miscount": "3", "newer": 1},
    "usage": [],
    "newer": 1,
}


@pytest.mark.parametrize(
    ("audience", "rest"),
    [
        (Audience.USERS, {"digest": "", "figures": {}, "scrub": {"state": "idle", "miscount": ""}}),
        (Audience.MONITORS, {"digest": "", "figures": {"log": {}}, "scrub": {"state": "idle", "miscount": ""}}),
        (Audience.ADMINS, {name: value for name, value in STATUS.items() if name != "usage"}),
    ],
)
def test_undeclared_status_field_is_visible_only_to_admins(audience, rest):
    """Known fields that a caller may not see keep their names, so that clients find them."""
    assert visible_to(audience, STATUS) == {"role": "leader", **rest}


def test_status_field_without_a_permission_level_is_refused():
    """The import fails, and names the field."""

    class More(TypedDict):
        secret: str

    with pytest.raises(TypeError, match="status field 'secret' needs a visibility annotation"):
        status_fields._fields_of(More)

"""A plugin that names a wrong compare target or operator gets a refusal with the right ones."""

from __future__ import annotations

import pytest

from raftkv_core.commands import Operator, Target, compare
from raftkv_core.errors import InvalidRequest
from raftkv_server.frontend import to_request_error

TARGETS = "use Target.CREATE, Target.MOD, Target.VERSION, Target.VALUE, Target.LEASE"
OPERATORS = "use Operator.EQUAL, Operator.NOT_EQUAL, Operator.LESS, Operator.GREATER"


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: compare(b"k", Target.MOD_REVISION, Operator.EQUAL, 0), f"target MOD_REVISION; {TARGETS}"),
        (lambda: compare(b"k", "version", Operator.EQUAL, 0), f"target 'version'; {TARGETS}"),
        (lambda: compare(b"k", Target.MOD, Operator.EQ, 0), f"operator EQ; {OPERATORS}"),
        (lambda: compare(b"k", Target.MOD, "==", 0), f"operator '=='; {OPERATORS}"),
    ],
)
def test_unknown_compare_name_error_lists_the_valid_names(make, text) -> None:
    """The transport's client learns that its request was invalid, not that the outcome is unknown."""
    with pytest.raises(InvalidRequest) as caught:
        make()
    error = to_request_error(caught.value)
    assert (type(error), error.code, str(error)) == (InvalidRequest, "bad_compare", f"there is no compare {text}")
    assert not hasattr(Target, "MOD_REVISION")

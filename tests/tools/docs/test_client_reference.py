"""The committed reference of the Python client has every public name."""

import inspect
import re

import pytest

import raftkv_client
from raftkv_client import transactions
from tools.docs.client_reference import reference

HEADINGS = set(re.findall(r"(?m)^#{3,4} (.+)$", reference()))


@pytest.mark.parametrize("module", [raftkv_client, transactions], ids=lambda module: module.__name__)
def test_reference_lists_every_public_name(module):
    """Methods, properties and fields stand under their class, or under a base class that is listed."""
    for name in module.__all__:
        assert name in HEADINGS
        exported = getattr(module, name)
        ours = [each for each in getattr(exported, "__mro__", ()) if each.__module__.startswith("raftkv_client")]
        members = {member for each in ours for member in vars(each) if not member.startswith("_")}
        for member in members if inspect.isclass(exported) else ():
            assert HEADINGS & {f"{each.__name__}.{member}" for each in ours}, (name, member)


def test_strings_in_a_signature_are_shown_unchanged():
    """Only the `=` of a default gets spaces, so a reader can copy the operators of `compare`."""
    assert "operator: Literal['=', '!=', '<', '>']" in reference()
    assert "end: Data | None = None" in reference()

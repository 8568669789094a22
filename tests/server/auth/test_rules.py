"""Rules allow exactly the keys that they name."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_core import commands
from raftkv_core.commands.key_permissions import Rules, check_rules, rule_for
from raftkv_core.errors import InvalidRequest
from raftkv_server.auth.caller_permissions import Caller, Validity
from raftkv_server.auth.required_permissions import key_of_put
from raftkv_server.fsm.user_records import User

KEYS = sorted(
    b"".join(parts) for size in range(4) for parts in product([b"\0", b"a", b"b", b"c", b"\xff"], repeat=size)
)
BOUNDS = st.sampled_from([key for key in KEYS if len(key) < 3])
RULES = st.lists(st.sampled_from(["a", "b", "ab", "aa", "a*", "b*", "ab*", "aa*", "ba*", "*"]), max_size=4)


def allows(rules, key):
    return any(key.startswith(rule[:-1].encode()) if rule[-1] == "*" else key == rule.encode() for rule in rules)


def between(start, end):
    return [key for key in KEYS if start <= key and (end is None or key < end)]


@given(RULES, BOUNDS, st.none() | BOUNDS)
def test_permissions_agree_with_a_simple_model(rules, start, end):
    """Rules agree with a simple model for keys and for ranges, including empty ones."""
    made = Rules(rules)
    assert [key for key in KEYS if key in made] == [key for key in KEYS if allows(rules, key)]
    assert made.cover(start, end) == all(allows(rules, key) for key in between(start, end))


@pytest.mark.parametrize(
    ("start", "end", "rule"),
    [
        (b"app/a", b"app/a\0", "app/a"),
        (b"app/", b"app0", "app/*"),
        (b"app/m", b"app0", "app/*"),
        (b"app/a", b"b", "a*"),
        (b"app/", None, "*"),
        (b"app/\xff", b"app0", "app/*"),
        (b"a*", b"a*\0", ""),
        (b"a\xff", b"a\xff\0", ""),
        (b"a\n", b"a\n\0", ""),
    ],
)
def test_suggested_permission_is_the_narrowest_that_covers_the_range(start, end, rule):
    """A key that no rule can name gets none, instead of one that allows more."""
    assert rule_for(start, end) == rule


@pytest.mark.parametrize("rule", ["", "a*b", "**", "*a", "a\n", "\x1b[0m", "\udcff", "a" * 481, b"a", None])
def test_invalid_permissions_are_refused(rule):
    """A star in the middle would look like a pattern and match nothing."""
    with pytest.raises(InvalidRequest, match="rule must be a key, or a prefix"):
        check_rules([rule])


@pytest.mark.parametrize("idempotency_key", [None, b"red/x", b"me;turn=3", b"\xc4" * 128])
@pytest.mark.parametrize("key", [b"k", b"\xc4\x01", b"k" * 255, b"k" * 256])
def test_fast_permission_check_parses_the_correct_key(key, idempotency_key):
    """The quick check finds the key or defers to the full check, and never mistakes another field for the key."""
    command = commands.put(key, b"red/value", idempotency_key=idempotency_key)
    assert key_of_put(command) == (key if len(key) < 256 else b"")
    assert key_of_put(commands.delete(key, b"", idempotency_key=idempotency_key)) == b""


def test_user_reads_only_the_check_rules_that_govern_its_keys():
    """These are the rules for its own prefix, for the directories above it, and for all keys."""
    caller = Caller(Validity(0.0), "red", User(1, read=("teams/red/*",)), shown_rules=["schemas/"])
    for prefix in (b"", b"teams/", b"teams/red/", b"teams/red/jobs/"):
        assert b"schemas/" + prefix in caller.readable
    for prefix in (b"teams/blue/", b"teams/r", b"other/"):
        assert b"schemas/" + prefix not in caller.readable

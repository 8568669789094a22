"""Apply keeps roles, passwords and the users of a move apart."""

from math import inf
from random import Random

import pytest

from raftkv_core import commands as c
from raftkv_core.commands import RULES_MAX, MovedName, MovedRole, Permission, Status
from raftkv_server.auth.caller_permissions import Caller, Validity
from raftkv_server.fsm.user_records import decode_users
from tests.support.old_formats import raise_format

HASH = "$2a$04$" + "x" * 53
READ = Permission(b"a", b"c")


def statuses(node, *commands):
    return [each.status for each in node.do(*commands)]


def stored(node):
    users = node.machine.users
    table = decode_users(users.row)
    assert (table.users, table.roles) == (users.by_name, users.roles)
    return table


@pytest.fixture
def moving(begun):
    """A store that follows etcd, from which it has the user `ann` with the role `old`."""
    users = c.move_names("etcd", [MovedName("ann")], 1, [MovedRole("old", [READ], ["ann"])])
    assert not any(statuses(begun, raise_format(9), c.move_copy("etcd", 5, [], is_last=True), users))
    return begun


def test_migration_keeps_locally_created_users_and_roles(moving):
    """Users and roles that were made here stay, with or without a password."""
    own = c.user_create("bob", HASH, 1), c.name_add("cy"), c.password_set("cy", HASH, 1), c.role_create("mine")
    assert not any(statuses(moving, *own, c.role_grant("old", "bob"), c.role_grant("mine", "bob")))
    assert stored(moving).users["ann"].roles == ("old",)
    clashes = [c.move_names("etcd", [MovedName(name)], 1) for name in ("bob", "cy")]
    assert statuses(moving, *clashes, c.move_names("etcd", [], 1, [MovedRole("mine")])) == [Status.INVALID] * 3
    moving.do(c.move_names("etcd", [MovedName("di")], 1, [MovedRole("new", [READ], ["di", "cy"])]))
    _number, users, roles = stored(moving)
    assert {name: user.roles for name, user in users.items()} == {"bob": ("mine",), "cy": (), "di": ("new",)}
    assert [*roles] == ["mine", "new"]


def test_certificate_subject_is_assigned_only_to_users_created_without_a_password(begun):
    """A subject that is taken stays with its user, and such a user never gains a password."""
    begun.do(c.name_add("old", subject="taken"), c.user_create("taken", "", 1), c.user_create("svc", "", 1))
    begun.do(c.user_create("ann", HASH, 1), c.password_set("ann", "", 1), c.password_set("svc", HASH, 1))
    users = stored(begun).users
    assert {name: user.subject for name, user in users.items() if user.subject} == {"old": "taken", "svc": "svc"}
    assert not any(user.password_hash for user in users.values())


@pytest.mark.parametrize("command", [c.user_delete("a"), c.role_revoke("root", "a"), c.password_set("a", "", 1)])
def test_last_admin_with_credentials_cannot_be_removed(begun, command):
    """Neither a user named root nor an admin without credentials takes its place."""
    begun.do(c.user_create("a", HASH, 1), c.role_grant("root", "a"))
    begun.do(c.user_create("root", HASH, 1), c.name_add("idle", admin=True))
    assert statuses(begun, command, c.role_grant("root", "root"), command) == [Status.LAST_ADMIN, 0, 0]


def test_permission_limit_includes_role_permissions(begun):
    """Every way to pass it is refused."""
    many = [Permission(b"%d" % number) for number in range(RULES_MAX - 1)]
    begun.do(
        c.name_add("ann", ["own"]), c.role_add("many", many), c.role_grant("many", "ann"), c.role_add("one", [READ])
    )
    before = stored(begun)
    more = c.name_add("ann", ["more"]), c.permission_set("many", READ), c.role_grant("one", "ann")
    assert statuses(begun, *more) == [Status.TOO_LARGE] * 3
    assert stored(begun) == before


def test_changing_a_users_tokens_keeps_its_roles_and_password(begun):
    """The password also stays marked as made here."""
    begun.do(c.user_create("ann", HASH, 1), c.role_create("app"), c.role_grant("app", "ann"))
    begun.do(c.name_add("ann", ["a"]), c.name_remove("ann", ["a"]), c.name_limit("ann", {"reads": 5}))
    ann = stored(begun).users["ann"]
    assert (ann.roles, ann.password_hash, ann.is_moved) == (("app",), HASH, False)


def draw_change(chance):
    name, role = chance.choice(["ann", "bob"]), chance.choice(["old", "mine", "mine", "root"])
    permission = Permission(chance.choice([b"a", b"b"]), chance.choice([b"", b"c"]), chance.choice([True, False]))
    return chance.choice(
        [
            c.user_create("bob", HASH, 1),
            c.role_add(role, [permission]),
            c.permission_set(role, permission),
            c.permissions_remove(role, [permission]),
            c.role_grant(role, name),
            chance.choice([c.role_revoke(role, name), c.role_delete(role), c.user_delete(name)]),
            c.move_names("etcd", [MovedName("ann")], 1, [MovedRole("old", [permission], ["ann"])]),
        ]
    )


def test_user_never_loses_a_permission_without_getting_a_new_permission_version(moving):
    """After random changes, apply and the workers agree on a user's rights, and no version of them ever shrinks."""
    chance, rights_of = Random(1), {}
    for _ in range(600):
        moving.do(draw_change(chance))
        _number, users, roles = stored(moving)
        for version, principal in moving.machine.users.principals.items():
            caller = Caller(Validity(inf), principal.name, users[principal.name], roles=roles)
            assert principal.is_admin or principal.writable.bounds == caller.writable.bounds
            rights = {("read", key) for key in (b"a", b"aa", b"b", b"bb") if key in caller.readable}
            rights |= {("write", key) for key in (b"a", b"aa", b"b", b"bb") if key in caller.writable}
            assert rights >= rights_of.get(version, set())
            rights_of[version] = rights

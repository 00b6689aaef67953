"""The functions of the permission rule, against the access check of Linux."""

from random import Random

import pytest

from dfs.client.posix import acl, permission_rule
from dfs.client.posix.permission_rule import Inheritance
from dfs.client.posix.permissions import FilePermissions
from tests.property.access_model import NO_ID, USERS, random_acl, random_permissions, who_may

ROUNDS = 1500


def pairs(is_dir):
    random = Random(1)
    for _ in range(ROUNDS):
        yield random_permissions(random, is_dir=is_dir), random_permissions(random, is_dir=is_dir)


def except_owner(users, permissions):
    return {user for user in users if user.uid != permissions.uid}


@pytest.mark.parametrize(("is_dir", "right"), [(False, 4), (True, 4), (True, 1)])
def test_within_has_only_users_that_both_sides_have(is_dir, right):
    for wanted, limit in pairs(is_dir):
        narrowed = permission_rule.within(wanted, limit, is_dir=is_dir)
        users = except_owner(who_may(narrowed, right), wanted)
        assert users <= who_may(wanted, right) & who_may(limit, right), (wanted, limit)


def test_adds_readers_finds_exactly_the_changes_that_add_one():
    for new, old in pairs(is_dir=False):
        gained = who_may(new, 4) - who_may(old, 4)
        assert permission_rule.adds_readers(new, old) == bool(gained), (new, old)


def test_replaced_file_keeps_its_permissions_unless_they_would_publish_the_original():
    for replaced, original in pairs(is_dir=False):
        kept = permission_rule.replacing(replaced, original)
        if who_may(replaced, 4) == USERS != who_may(original, 4):
            assert except_owner(who_may(kept, 4), kept) <= who_may(original, 4)
        else:
            assert kept == replaced


def test_new_copy_has_no_reader_that_its_original_or_a_new_file_would_lack():
    random = Random(2)
    for original, _ in pairs(is_dir=False):
        directory = Inheritance(random.choice((None, random_acl(random, (0, 5, 7)))))
        owner, umask = (original.uid, original.gid), random.choice((0, 0o022, 0o027, 0o077))
        copy = permission_rule.new_copy(original, owner, umask, directory)
        assert who_may(copy, 4) <= who_may(original, 4)
        if original.acl is None or (umask == 0o077 and directory.default_acl is None):
            fresh = permission_rule.created(0o666, owner, umask, directory)
            assert who_may(copy, 4) <= who_may(fresh, 4)


def test_team_keeps_its_entry_if_the_original_has_it_too():
    def team(other):
        rights = {acl.USER_OBJ: 6, acl.GROUP_OBJ: 0, acl.GROUP: 6, acl.MASK: 6, acl.OTHER: other}
        entries = [(tag, bits, 21 if tag == acl.GROUP else NO_ID) for tag, bits in rights.items()]
        return FilePermissions(0, 0, 0o660 | other, acl.encode(entries))

    assert permission_rule.within(team(other=4), team(other=0)) == team(other=0)

"""The one rule for the owner, mode and ACL of what dfs writes outside a mount.

The commands, the Python API, fsspec, the S3 gateway and restores all call these pure functions.

1. A new file gets what open(2) would give it: `created`, and `new_copy` if it has an original.
2. A file that is replaced keeps its permissions: `replacing`.
3. A copy has no readers that its original lacks (`within`), and none that a directory above the
   original has kept out (`gate_of`).

The functions do not know which groups a user belongs to, so they assume the worst combination.
The owner of a file always counts as one of its readers, because the owner can change its mode.
"""

import functools
import operator
import stat
from collections.abc import Iterable
from typing import NamedTuple

from dfs.client.posix import acl
from dfs.client.posix.permissions import FilePermissions

READ, WRITE, SEARCH, ALL = 4, 2, 1, 7
NAMED = acl.USER, acl.GROUP

Grantees = frozenset[tuple[int, int]]  # named users and groups of ACLs, each as its tag and its ID


class Inheritance(NamedTuple):
    """What a directory passes on to the files that are created in it."""

    default_acl: bytes | None = None
    group: int | None = None  # of a set-group-ID directory

    @classmethod
    def of(cls, mode: int, gid: int, default_acl: bytes | None) -> Inheritance:
        """Describe a directory."""
        return cls(default_acl, gid if mode & stat.S_ISGID else None)


def created(mode: int, owner: acl.Owner, umask: int, directory: Inheritance) -> FilePermissions:
    """Return what open(2) or mkdir(2) with this mode gives. A default ACL replaces the umask."""
    uid, gid = owner
    if directory.group is not None:
        gid = directory.group
    if directory.default_acl is None:
        return FilePermissions(uid, gid, mode & 0o777 & ~umask, None)
    return _from_entries(
        uid, gid, acl.apply_mode(acl.decode(directory.default_acl), mode, keep=True)
    )


def new_copy(
    original: FilePermissions,
    owner: acl.Owner,
    umask: int,
    directory: Inheritance,
    *,
    is_dir: bool = False,
) -> FilePermissions:
    """Return the permissions of a new file that is created with the mode and ACL of `original`."""
    fresh = created(original.mode, owner, umask, directory)
    if original.acl is None:
        return like_original(fresh, original, is_dir=is_dir)
    # The ACL is copied. Its named entries stay unless the umask closes the file to groups.
    widest = created(0o777, owner, umask, directory)
    mode = acl.mode_without(widest.mode, widest.acl)
    kept = {acl.USER_OBJ: mode >> 6, acl.GROUP_OBJ: mode >> 3 & ALL, acl.OTHER: mode & ALL}
    if not widest.mode & READ << 3:
        kept |= {acl.MASK: 0, acl.OTHER: 0}  # Linux ignores denying entries if the mask is empty.
    entries = [(tag, bits & kept.get(tag, ALL), name) for tag, bits, name in _entries(original)]
    return _from_entries(fresh.uid, fresh.gid, entries)


def like_original(
    fresh: FilePermissions, original: FilePermissions, *, is_dir: bool = False
) -> FilePermissions:
    """Limit a new file by its original. As with cp(1), the group's rights go to the new group."""
    return within(fresh, original._replace(uid=fresh.uid, gid=fresh.gid), is_dir=is_dir)


def replacing(
    replaced: FilePermissions,
    original: FilePermissions | None,
    gates: Iterable[FilePermissions] = (),
    *,
    is_dir: bool = False,
) -> FilePermissions:
    """Return the permissions of new content in the place of a file, which are that file's.

    Nobody has chosen the readers of a file that every user may read, so a private `original` and
    `gates` take readers away from it.
    """
    if original is None or not is_public(replaced, is_dir=is_dir):
        return replaced
    return behind(replaced, (original, *gates), is_dir=is_dir)


def is_public(permissions: FilePermissions, *, is_dir: bool = False) -> bool:
    """Whether every user may read a file, or list and enter a directory."""
    reading = _reading(is_dir)
    access = _Access.of(permissions)
    return access.of_anyone() & reading == reading


def adds_readers(new: FilePermissions, old: FilePermissions, *, is_dir: bool = False) -> bool:
    """Whether a user may read, list or enter with `new` but not with `old`."""
    reading = _reading(is_dir)
    if new.uid and _Access.of(old).of_user(new.uid) & reading != reading:
        return True
    return within(new, old, is_dir=is_dir) != new


def adds_writers(new: FilePermissions, old: FilePermissions) -> bool:
    """Whether a user may write with `new` but not with `old`."""
    return adds_readers(_holders(new, WRITE), _holders(old, WRITE))


def grantees(*lists: bytes | None) -> Grantees:
    """Return the users and groups to which these ACLs give a right by name."""
    entries = [entry for listed in lists if listed for entry in acl.decode(listed)]
    return frozenset((tag, name) for tag, bits, name in entries if tag in NAMED and bits)


def without_grantees(listed: bytes, revoked: Grantees) -> bytes:
    """Return an ACL whose entries for these users and groups give only what every user gets."""
    entries = acl.decode(listed)
    common = next(bits for tag, bits, _ in entries if tag == acl.OTHER)
    return acl.encode(
        [
            (tag, bits & common if (tag, name) in revoked else bits, name)
            for tag, bits, name in entries
        ]
    )


def within(
    wanted: FilePermissions, limit: FilePermissions, *, is_dir: bool = False
) -> FilePermissions:
    """Return `wanted` without the readers that `limit` lacks. Its other users keep their rights."""
    reading = _reading(is_dir)
    allowed = _Access.of(limit)
    if wanted == limit or allowed.of_anyone() & reading == reading:
        return wanted
    entries = _effective_entries(wanted)
    mask = wanted.mode >> 3 & ALL
    users, groups = {wanted.uid}, {wanted.gid}  # for whom the entries so far decide
    narrowed = []
    # Named entries come first, because the users of a dropped one fall to the later entries.
    for tag, bits, name in sorted(entries, key=lambda entry: (entry[0] not in NAMED, entry[0])):
        match tag:
            case acl.USER:
                most = allowed.of_user(name)
            case acl.GROUP:
                most = allowed.of_members(name, users)
            case acl.GROUP_OBJ:
                most = allowed.of_members(wanted.gid, users)
            case acl.OTHER:
                most = allowed.of_others(users, groups)
            case _:
                most = ALL
        effective = bits if tag == acl.OTHER else bits & mask
        is_excessive = effective & reading & ~most
        if is_excessive and tag in NAMED and effective & reading == reading:
            continue
        narrowed.append((tag, bits & most if is_excessive else bits, name))
        if tag in NAMED:
            (users if tag == acl.USER else groups).add(name)
    if sorted(narrowed) == sorted(entries):
        return wanted
    return _from_entries(wanted.uid, wanted.gid, _simplified(narrowed))


def with_mode(permissions: FilePermissions, mode: int) -> FilePermissions:
    """Return the permissions as chmod(2) leaves them."""
    changed = permissions._replace(mode=mode & 0o777)
    return changed._replace(acl=acl.encode(_entries(changed))) if changed.acl else changed


def gate_of(original: FilePermissions, target: FilePermissions) -> FilePermissions | None:
    """Return the limit for the entries of a directory whose copy lets more users enter, if it does.

    The limit gives every right to the users who may enter `original`, and none to the rest.
    """
    gate = _holders(original, SEARCH)
    return gate if adds_readers(_holders(target, SEARCH), gate) else None


def behind(
    wanted: FilePermissions, gates: Iterable[FilePermissions], *, is_dir: bool = False
) -> FilePermissions:
    """Return `wanted` without the readers that any of the gates keeps out."""
    for gate in gates:
        wanted = within(wanted, gate, is_dir=is_dir)
    return wanted


class _Access(NamedTuple):
    """The rights that permissions give to classes of users, whatever their other groups."""

    users: dict[int, int]
    groups: dict[int, int]
    others: int

    @classmethod
    def of(cls, permissions: FilePermissions) -> _Access:
        users: dict[int, int] = {}
        groups: dict[int, int] = {}
        mask = permissions.mode >> 3 & ALL
        for tag, bits, name in _effective_entries(permissions):
            if tag == acl.USER:
                users[name] = bits & mask
            elif tag in (acl.GROUP, acl.GROUP_OBJ):
                gid = name if tag == acl.GROUP else permissions.gid
                groups[gid] = groups.get(gid, 0) | bits & mask
        return cls(users | {permissions.uid: ALL}, groups, permissions.mode & ALL)

    def of_anyone(self) -> int:
        return self.of_others(set(), set())

    def of_user(self, uid: int) -> int:
        return self.users.get(uid, _common([self.others, *self.groups.values()]))

    def of_members(self, gid: int, except_users: set[int]) -> int:
        if gid not in self.groups:
            return self.of_others(except_users, set())
        return self.groups[gid] & _common(_without(self.users, except_users))

    def of_others(self, except_users: set[int], except_groups: set[int]) -> int:
        named = *_without(self.users, except_users), *_without(self.groups, except_groups)
        return _common([self.others, *named])


def _reading(is_dir: bool) -> int:
    return READ | SEARCH if is_dir else READ


def _common(rights: Iterable[int]) -> int:
    return functools.reduce(operator.and_, rights, ALL)


def _without(rights: dict[int, int], names: set[int]) -> list[int]:
    return [bits for name, bits in rights.items() if name not in names]


def _holders(permissions: FilePermissions, right: int) -> FilePermissions:
    """Turn one right into every right, and its absence into none."""
    mask = permissions.mode >> 3 & ALL
    entries = []
    for tag, bits, name in _effective_entries(permissions):
        effective = bits if tag == acl.OTHER else bits & mask
        entries.append((tag, ALL if effective & right or tag == acl.MASK else 0, name))
    return _from_entries(permissions.uid, permissions.gid, entries)


def _entries(permissions: FilePermissions) -> list[acl.Entry]:
    if permissions.acl is None:
        return acl.from_mode(permissions.mode)
    return acl.apply_mode(acl.decode(permissions.acl), permissions.mode, keep=False)


def _effective_entries(permissions: FilePermissions) -> list[acl.Entry]:
    """Linux checks only the mode of a file whose mask is empty."""
    return _entries(permissions) if permissions.mode & 0o070 else acl.from_mode(permissions.mode)


def _simplified(entries: list[acl.Entry]) -> list[acl.Entry]:
    """Put entries into the kernel's order, and replace a mask that only limits the group."""
    if any(tag in NAMED for tag, _, _ in entries):
        return sorted(entries, key=lambda entry: (entry[0], entry[2]))
    return acl.from_mode(acl.mode_without(acl.mode_bits(entries), acl.encode(entries)))


def _from_entries(uid: int, gid: int, entries: list[acl.Entry]) -> FilePermissions:
    listed = None if acl.is_minimal(entries) else acl.encode(entries)
    return FilePermissions(uid, gid, acl.mode_bits(entries), listed)

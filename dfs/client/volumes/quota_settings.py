"""Sets, removes and lists the quotas of directories; `dfs.client.data.quotas` enforces them."""

import errno
from collections.abc import Iterable
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.inode_paths import PathSearch
from dfs.client.session.session import Session
from dfs.errors import FsError, InvalidArgument, UnknownMethod
from dfs.volume import items
from dfs.volume.directory_quotas import MAX_QUOTAS, DirectoryQuota, decode_quotas, encode_quotas
from dfs.volume.fsck.inode_names import Link, climb
from dfs.volume.grants.coverage import ancestry
from dfs.volume.items import Inode
from dfs.volume.view import Txn

PAGE = 1000  # directory entries in one read


class LocatedQuota(NamedTuple):
    """A quota and the path of its directory, which is None if the directory does not exist."""

    quota: DirectoryQuota
    path: bytes | None


def read_quotas(txn: Txn) -> dict[int, DirectoryQuota]:
    """Return the quotas of a volume's directories by inode number."""
    return decode_quotas(txn.get(items.DIRECTORY_QUOTAS_KEY))


def _inode(txn: Txn, ino: int) -> Inode | None:
    value = txn.view.get(items.inode_key(ino))  # The leases on the directory do not matter.
    return None if value is None else Inode.decode(value)


def _write(txn: Txn, quotas: Iterable[DirectoryQuota]) -> None:
    if value := encode_quotas(quotas):
        txn.put(items.DIRECTORY_QUOTAS_KEY, value)
    elif read_quotas(txn):
        txn.delete(items.DIRECTORY_QUOTAS_KEY)


async def set_quota(
    session: Session, ino: int, size: int | None = None, files: int | None = None
) -> DirectoryQuota:
    """Change one or both limits of a directory; 0 means none, and no limits remove the quota.

    It needs operator access. Use a read-only session, which works beside an exclusive one.
    """
    if ino == ROOT_INO:
        raise InvalidArgument("the quota of the root is that of the volume: use `dfs volume set`")

    def change(txn: Txn) -> DirectoryQuota:
        quotas = read_quotas(txn)
        inode = _inode(txn, ino)
        if inode is None or inode.kind != items.DIR:
            raise InvalidArgument("only a directory can have a quota")
        old = quotas.pop(ino, None)
        if old is None or not old.applies_to(inode):
            old = DirectoryQuota.of(ino, inode)
        new = old._replace(
            bytes=old.bytes if size is None else size, files=old.files if files is None else files
        )
        if new.bytes or new.files:
            quotas[ino] = new
        if len(quotas) > MAX_QUOTAS:
            raise InvalidArgument(
                f"a volume can have at most {MAX_QUOTAS} directory quotas: remove some with"
                " `dfs quota remove` or `dfs quota prune`"
            )
        _write(txn, quotas.values())
        return new

    try:
        return await session.transact(change)
    except FsError as e:
        if e.errno != errno.EINVAL:
            raise
        raise UnknownMethod(
            f"the volume's leader refuses directory quotas ({e}): upgrade all nodes to release 0.4"
        ) from e


async def prune_quotas(session: Session) -> int:
    """Remove the quotas of directories that do not exist, and return their number."""

    def change(txn: Txn) -> int:
        quotas = read_quotas(txn)
        left = [quota for quota in quotas.values() if quota.applies_to(_inode(txn, quota.ino))]
        if len(left) < len(quotas):
            _write(txn, left)
        return len(quotas) - len(left)

    await session.refresh()
    return await session.transact(change)


async def locate_quotas(session: Session, quotas: Iterable[DirectoryQuota]) -> list[LocatedQuota]:
    """Find the paths of quotas, and sort by them. Each directory above them is searched once."""
    listed, parents = [*quotas], dict[int, int]()
    for quota in listed:
        above = await session.read(partial(_ancestry, quota))
        parents |= dict(pairwise(above))
    search = PathSearch(session.read, PAGE)
    links: dict[int, Link] = {}
    for parent in dict.fromkeys(parents.values()):
        children = [ino for ino, its_parent in parents.items() if its_parent == parent]
        for ino, name in (await search.names(parent, children)).items():
            links[ino] = parent, name
        await trio.lowlevel.checkpoint()

    def path_of(ino: int) -> bytes | None:
        top, path = climb(ino, links.get)
        return path if top == ROOT_INO else None

    found = (LocatedQuota(quota, path_of(quota.ino)) for quota in listed)
    return sorted(found, key=lambda each: (each.path is None, each.path or b""))


def _ancestry(quota: DirectoryQuota, txn: Txn) -> tuple[int, ...]:
    return ancestry(txn.view, quota.ino) if quota.applies_to(_inode(txn, quota.ino)) else ()

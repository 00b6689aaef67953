"""The settings of a volume, which belong to the volume and never to one of its restore points.

Quotas, the redundancy class and the wrapped key are items in the volume's tree, so clients learn
of changes from the journal. Every snapshot therefore holds old values, which must never take effect
again. Rollbacks, clones, reads of the history and backups use this module to combine the files of a
restore point with the current settings.

The other settings are not in the tree: the history policy is in the registry, and compression and
`acls` are genesis parameters.  `docs/snapshots.md` has the table of what each operation does.
"""

import logging
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

from dfs.client.posix.limits import limits_of
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import Session
from dfs.client.session.view.fixed import FixedSession
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

KINDS = frozenset(
    (items.QUOTA, items.COPIES, items.SECRET, items.DIRECTORY_QUOTAS)
)  # the item types that are settings


class VolumeSettings(NamedTuple):
    """The settings that are stored in a volume's tree.  The field names are those of parameters."""

    quota_bytes: int = 0  # 0: no limit
    quota_inodes: int = 0
    copies: int = 0  # the redundancy class; 0: the cluster's default
    secret: bytes = b""  # the SECRET item; empty if the volume is not encrypted
    directory_quotas: bytes = b""  # the DIRECTORY_QUOTAS item; empty if there is none

    @classmethod
    def read(cls, txn: Txn, params: Mapping[str, object]) -> VolumeSettings:
        """The settings in a tree of a volume with these genesis parameters."""
        copies = txn.get(items.COPIES_KEY)
        return cls(
            *limits_of(params, txn.get(items.QUOTA_KEY)),
            0 if copies is None else items.decode_copies(copies),
            txn.get(items.SECRET_KEY) or b"",
            txn.get(items.DIRECTORY_QUOTAS_KEY) or b"",
        )

    def changed(self, changes: Mapping[str, Any]) -> VolumeSettings:
        """These settings with the values of a mapping; keys that name no setting are ignored."""
        return self._replace(**{name: changes[name] for name in self._fields if name in changes})

    def edits(self, old: VolumeSettings) -> list[tuple[bytes, bytes | None]]:
        """The items that turn `old` into these settings, ordered by key; None deletes one.

        A key is never removed, because the data would be unreadable without it.
        """
        found: list[tuple[bytes, bytes | None]] = []
        if (self.quota_bytes, self.quota_inodes) != (old.quota_bytes, old.quota_inodes):
            found.append((items.QUOTA_KEY, items.encode_quota(self.quota_bytes, self.quota_inodes)))
        if self.copies != old.copies:
            found.append((items.COPIES_KEY, items.encode_copies(self.copies)))
        if self.secret and self.secret != old.secret:
            found.append((items.SECRET_KEY, self.secret))
        if self.directory_quotas != old.directory_quotas:
            found.append((items.DIRECTORY_QUOTAS_KEY, self.directory_quotas or None))
        return found

    def write(self, txn: Txn, params: Mapping[str, object]) -> None:
        """Give these settings to a volume with these genesis parameters."""
        for key, value in self.edits(VolumeSettings.read(txn, params)):
            if value is None:
                txn.delete(key)
            else:
                txn.put(key, value)

    def in_params(self, params: Mapping[str, object]) -> dict[str, object]:
        """Registry parameters with these settings in place of the ones that they had.

        Directory quotas are left out. They name inodes, so they are valid only with their tree.
        """
        others = {name: value for name, value in params.items() if name not in self._fields}
        own = self._replace(directory_quotas=b"")._asdict()
        return others | {name: value for name, value in own.items() if value}


class CurrentSettings(NamedTuple):
    """The settings that a volume had at entry `seq` of its journal."""

    settings: VolumeSettings
    seq: int


async def read_settings(session: Session) -> VolumeSettings:
    """The settings in the tree that a session sees."""
    return await session.read(partial(VolumeSettings.read, params=session.params))


async def read_current(past: FixedSession) -> CurrentSettings:
    """Return the current settings of a restore point's volume. Raises `FsError`.

    It opens no session, so a mount that holds the write lease keeps it.
    """
    now = await force_checkpoint(past.cluster, past.volume, deadline=past.deadline)
    return CurrentSettings(
        await past.read_tree(now.root, partial(VolumeSettings.read, params=past.params)), now.seq
    )


async def current_settings_for(past: FixedSession) -> CurrentSettings | None:
    """Return the settings to use with a restore point, or None to use its own.

    A snapshot is the way to rescue the files of a volume that has lost its quorum or a part of its
    tree, so it stays usable while the present cannot be read.  An encrypted volume raises `FsError`
    then, because its key may have been replaced.
    """
    try:
        return await read_current(past)
    except FsError as e:
        if (await read_settings(past)).secret:
            raise
        log.warning(
            "the current settings cannot be read, so the settings of the restore point are used:"
            " %s",
            e,
        )
        return None


async def tree_with(
    session: Session, root: bytes, edits: list[tuple[bytes, bytes | None]]
) -> bytes:
    """Store the tree `root` with `VolumeSettings.edits` applied, and return the new root.

    The caller must list the new tree in the same GC cycle (`dfs.client.snapshots.list_found`).
    """
    if not edits:
        return root
    blobs = session.cluster.blobs
    nodes = NodeCache()
    while True:
        try:
            new_root, new_nodes = tree.apply(nodes.get, root, edits, session.params["salt"])
        except Missing as e:
            nodes.add(await blobs.get_many(e.hashes, timeout=session.deadline))
        else:
            await blobs.put_many([*new_nodes.values()], timeout=session.deadline)
            return new_root

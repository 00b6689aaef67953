"""The first capture after a forced recovery, which may have dropped commits.

The volume and the named trees have separate journals, so either may be behind the other. An inode
that differs from the last capture may therefore show a change or a loss. No loss may reach other
sites as a deletion or an overwrite. All other inodes keep their bindings, so they follow what the
other sites have done meanwhile.
"""

from functools import partial

from dfs.client.geo.merge.bindings import InodeBinding, fingerprint, linked_inode, local_names
from dfs.client.geo.merge.capture import LocalCapture
from dfs.client.geo.merge.merger import StateMerger
from dfs.client.geo.merge.receipts import TURN_KEY, ApplyTurn, new_receipts, read_receipt
from dfs.client.geo.merge.records import FAMILY_SIZE, NAME
from dfs.volume.items import DIR, Inode


class RecoveryCapture(LocalCapture):
    """Removes from the bindings what the volume may have lost, and then captures as usual."""

    async def _update_bindings(self, merger: StateMerger) -> None:
        receipts = await self._valid_receipts()
        for ino in receipts:
            await self._accept_receipt(ino, merger)
        for ino in sorted(self._suspects.keys() - receipts):
            if binding := await self._bindings.of_inode(ino):
                self._suspects[ino] += binding.names
                await self._bindings.replace(binding, await self._trusted_part(binding))
                merger.changed.add(binding.file_id[:FAMILY_SIZE])

    async def _valid_receipts(self) -> list[int]:
        """The inodes with receipts that are newer than the bindings, but not than the state."""
        volumes = self._trees.open(self._roots[0]), self._volume
        before, now = [ApplyTurn.decode(await volume.get(TURN_KEY)) for volume in volumes]
        if now.token == before.token and now.transactions < before.transactions:
            return []
        valid = []
        for ino in await new_receipts(*volumes):
            if binding := await read_receipt(self._volume, ino):
                dots = [dot for _, facts in binding.aspects.values() for _, dot in facts]
                dots += [binding.version.dot] if binding.version else []
                if all(map(self._actor.seen.covers, dots)):
                    valid.append(ino)
        return valid

    async def _trusted_part(self, binding: InodeBinding) -> InodeBinding | None:
        """The binding to continue with. Without one, the shared file is applied anew."""
        ino, captured = binding.ino, self._trees.transaction(self._roots[0])
        old = await self._trees.run(partial(linked_inode, captured, ino))
        seen = await self._observe(ino, binding)
        if old is None or seen is None or not await self._is_same_file(ino, old, seen.inode):
            return None
        lost = binding.changed_aspects(seen.values)
        if seen.inode.ctime > old.ctime:  # It was changed later, but may still have lost links.
            fewer_names = len(local_names(seen.values)) < len(binding.names)
            lost = {key for key in lost - seen.values.keys() if fewer_names and key[:1] == NAME}
        aspects = {key: aspect for key, aspect in binding.aspects.items() if key not in lost}
        aspects |= {key: (fingerprint(seen.values[key]), ()) for key in lost & seen.values.keys()}
        return binding._replace(aspects=aspects)

    async def _is_same_file(self, ino: int, old: Inode, new: Inode) -> bool:
        """Inode numbers and values of `dataver` that were lost may have been used again."""
        if (old.kind, old.btime) != (new.kind, new.btime):
            return False
        if new.kind != DIR and (old.dataver, old.size) != (new.dataver, new.size):
            return False
        return not (ino in self._new_extents and await self._content_differs(ino, new.size))

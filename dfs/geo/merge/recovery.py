"""The first capture after a forced recovery, which may have dropped commits.

The volume and the named trees have separate journals, so either may be behind the other. An inode
that differs from the last capture may therefore show a change or a loss. No loss may reach other
sites as a deletion or an overwrite. All other inodes keep their bindings, so they follow what the
other sites have done meanwhile.

The *named trees* are the worker's own state: the last captured checkpoint, the bindings and the
shared state. `capture.py` has the usual capture, and `bindings.py` defines bindings and aspects.
"""

from functools import partial

from dfs.base.codec import pack
from dfs.client.posix import acl
from dfs.geo.merge.bindings import InodeBinding, fingerprint, local_names, read_attributes
from dfs.geo.merge.capture import LocalCapture
from dfs.geo.merge.merger import StateMerger
from dfs.geo.merge.receipts import TURN_KEY, ApplyTurn, read_receipt, receipts_between
from dfs.geo.merge.records import FAMILY_SIZE, MODE, MTIME, NAME, OWNER, XATTR, Fact
from dfs.geo.merge.removals import RemovedInode, recorded_removals, state_hash
from dfs.system.scratch import ScratchSet
from dfs.volume.items import DIR, Inode


class RecoveryCapture(LocalCapture):
    """Removes from the bindings what the volume may have lost, and then captures as usual."""

    async def _update_bindings(self, merger: StateMerger) -> None:
        receipts = await self._valid_receipts()
        for ino in receipts:
            await self._accept_receipt(ino, merger)
        for ino in self._suspects:
            if ino not in receipts and (binding := await self._bindings.of_inode(ino)):
                self._suspect(ino, binding.names)
                await self._bindings.replace(binding, await self._trusted_part(binding))
                merger.changed.add(binding.file_id[:FAMILY_SIZE])
        async for removed in recorded_removals(self._bindings.tree):
            if removed.ino in self._suspects:
                await self._bind_again(removed, merger)

    async def _bind_again(self, removed: RemovedInode, merger: StateMerger) -> None:
        """Bind an unchanged inode whose removal was lost, so that the next turn repeats it."""
        ino, file_id, version, state = removed
        if await self._bindings.of_inode(ino) or await self._bindings.ino_of(file_id):
            return
        seen = await self._observe(ino, None)
        if seen is None or state_hash(inode := seen.inode, local_names(seen.values)) != state:
            return
        binding = InodeBinding(ino, file_id, inode.kind, inode.btime, inode.dataver, version, {})
        binding.aspects.update({k: (fingerprint(value), ()) for k, value in seen.values.items()})
        await self._bindings.replace(None, binding)
        merger.changed.add(file_id[:FAMILY_SIZE])

    async def _valid_receipts(self) -> ScratchSet[int]:
        """The inodes with receipts that are newer than the bindings, but not than the state."""
        volumes = self._trees.open(self._roots[0]), self._volume
        before, now = [ApplyTurn.decode(await volume.get(TURN_KEY)) for volume in volumes]
        valid = ScratchSet[int](self._scratch)
        # If the volume has lost transactions of the captured turn, its receipts are outdated.
        if now.token == before.token and now.transactions < before.transactions:
            return valid
        for ino in await receipts_between(*volumes):
            if binding := await read_receipt(self._volume, ino):
                dots = [dot for _, facts in binding.aspects.values() for _, dot in facts]
                dots += [binding.version.dot] if binding.version else []
                if all(map(self._actor.seen.covers, dots)):
                    valid.add(ino)
        return valid

    async def _trusted_part(self, binding: InodeBinding) -> InodeBinding | None:
        """The binding to continue with. Without one, the shared file is applied anew."""
        ino = binding.ino
        old = await self._captured_inode(ino)
        seen = await self._observe(ino, binding)
        if old is None or seen is None or not await self._is_same_file(ino, old, seen.inode):
            return None
        lost = binding.changed_aspects(seen.values)
        if seen.inode.ctime > old.ctime:
            lost = _lost_before_a_change(binding, old, seen.inode, seen.values)
        # A lost aspect is bound to its present value and to no facts. The capture then sees no
        # change, and the next turn applies the shared value again.
        aspects = {key: aspect for key, aspect in binding.aspects.items() if key not in lost}
        aspects |= {key: (fingerprint(seen.values[key]), ()) for key in lost & seen.values.keys()}
        return binding._replace(aspects=aspects)

    async def _record(
        self,
        old: InodeBinding,
        new: InodeBinding | None,
        facts: dict[bytes, Fact],
        merger: StateMerger,
    ) -> None:
        """A file whose content is in doubt counts as new, but it may also have lost a `chmod`.

        If its permissions differ from the captured ones, only the captured owner gets access.
        """
        # A binding without aspects belongs to a file that counts as new.
        before = None if old.aspects or old.kind == DIR else await self._captured_inode(old.ino)
        if facts and before is not None and before.btime == old.btime:
            captured = self._trees.transaction(self._roots[0])
            values = await self._trees.run(partial(read_attributes, captured, old.ino, before))
            if any(facts[key].value != values[key] for key in (MODE, OWNER)):
                facts[MODE] = facts[MODE]._replace(value=pack((before.mode & 0o700, None)))
                facts[OWNER] = facts[OWNER]._replace(value=values[OWNER])
        await super()._record(old, new, facts, merger)

    async def _is_same_file(self, ino: int, old: Inode, new: Inode) -> bool:
        """Inode numbers and values of `dataver` that were lost may have been used again."""
        if (old.kind, old.btime) != (new.kind, new.btime):
            return False
        if new.kind != DIR and (old.dataver, old.size) != (new.dataver, new.size):
            return False
        return not (ino in self._new_extents and await self._content_differs(ino, new.size))


def _lost_before_a_change(
    binding: InodeBinding, old: Inode, new: Inode, values: dict[bytes, bytes]
) -> set[bytes]:
    """The aspects that an inode may have lost, although it was changed after the last capture."""
    changed = binding.changed_aspects(values)
    lost = set()
    names = {key for key in changed if key[:1] == NAME}
    if len(local_names(values)) < len(binding.names):
        lost |= names - values.keys()
    if new.kind == DIR and MTIME in changed and new.ctime == new.mtime:
        lost |= names  # The last change was to its entries, so it does not explain a new name.
    if len(changed) > 1:  # The later change explains only one of the differences.
        lost |= changed & {MODE, OWNER, XATTR + acl.DEFAULT}
        lost |= changed - names - values.keys()
    if new.mode & ~old.mode:
        lost.add(MODE)
    elif new.mode != old.mode:  # In doubt, the stricter permissions stay.
        lost.discard(MODE)
    return lost & changed

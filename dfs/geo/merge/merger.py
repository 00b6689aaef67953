"""Adds changes to the shared state, and repairs the tree of names that they leave behind.

`rules.py` decides about one family at a time. Concurrent changes of different families can still
leave entries in a deleted directory, a cycle of directories, or two files with one name.

`records.py` defines families, copy numbers, versions, facts and dots. A `Location` is a directory
and a name in it. *Rivals* are concurrent versions of one file, or files with the same location.
They are either *united* into one, or the loser is discarded or gets a conflict name.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping

from dfs.base.codec import pack
from dfs.client.posix import acl
from dfs.client.volumes.site_names import TAG_SIZE, conflict_name, parse_conflict
from dfs.errors import Corrupt
from dfs.geo.merge import rules
from dfs.geo.merge.content import StoredContent
from dfs.geo.merge.reconcile import HeldVersion, Reconciler
from dfs.geo.merge.records import (
    ABSORBED,
    FAMILY_SIZE,
    KEPT,
    MARKS,
    MODE,
    ORIGINAL,
    OWNER,
    REVIVED,
    ROOT_ID,
    XATTR,
    ContentVersion,
    Fact,
    FileFamily,
    FileId,
    Location,
    SharedFile,
    locations_in,
    name_field,
)
from dfs.geo.merge.state import SharedState, SiteActor, author_of
from dfs.geo.merge.worklist import Worklist
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume.items import DIR, REG

MAX_COPIES = 10  # conflict copies of one name from one site
MAX_ABSORBED = 8  # united files that a file remembers
_ACCESS = (MODE, OWNER, XATTR + acl.DEFAULT)  # Files are united only if these are equal.

FindFamily = Callable[[FileId], Awaitable[FileFamily]]
Contents = Mapping[ContentVersion, StoredContent]


class StateMerger:
    """One atomic change of the shared state: any number of `add` calls, and then `repair`.

    `sources` know the directories that were deleted, in case they have to come back.
    """

    def __init__(
        self,
        state: SharedState,
        actor: SiteActor,
        reconciler: Reconciler,
        sources: Iterable[FindFamily],
    ) -> None:
        self.state = state
        scratch = Scratch()
        self.changed = ScratchSet[bytes](scratch)  # family IDs
        self._actor = actor
        self._reconciler = reconciler
        self._sources = (state.family, *sources)
        # What `repair` has yet to check.
        self._parents = Worklist[FileId]()  # directories that may be deleted but have entries
        self._moved = Worklist[FileId]()  # directories that may be part of a cycle
        self._names = Worklist[Location]()  # names that several files may have
        # The directories that reach the root, which no repair changes.
        self._rooted = ScratchSet[FileId](scratch)
        self._rooted.add(ROOT_ID)

    async def add(
        self,
        family_id: bytes,
        joined: rules.JoinedFamily,
        old: FileFamily,
        arriving: FileFamily,
        content_of: Callable[[FileId], StoredContent],
    ) -> None:
        """Replace the family `old` by `joined`, whose new versions come from `arriving`."""
        # The facts that each version's file had on either side. The key None is for a directory.
        former: dict[ContentVersion | None, frozenset[Fact]] = {None: frozenset()}
        contents: dict[ContentVersion, StoredContent] = {}
        for family, content in ((arriving, content_of), (old, self.state.content)):
            for copy, (version, facts) in family.members.items():
                former[version] = former.get(version, facts) | facts
                if version is not None:
                    contents[version] = content(family_id + copy)
        rules.restore_kept(joined, (old, arriving), self._actor)
        rules.note_revivals(joined, self._actor)
        for versions in joined.rivals():
            copy = joined.versions[versions[0]]
            names = locations_in(joined.facts[copy]) or locations_in(former[versions[0]])
            rivals = [HeldVersion(v, former[v], contents[v]) for v in versions]
            for version in versions:
                del joined.versions[version]
            for held in await self._reduce(joined.kind, names[0], copy, rivals):
                joined.versions[held.version] = copy
                former[held.version], contents[held.version] = held.facts, held.content
            for version in versions:
                if version in self._reconciler.dropped:
                    rules.note_defeat(joined.facts[copy], version, self._actor)
        new = rules.resolve(family_id, joined, former, self._actor)
        await self._put_family(family_id, old, new, contents)

    async def _reduce(
        self, kind: int, at: Location, copy: bytes, rivals: list[HeldVersion]
    ) -> list[HeldVersion]:
        """The versions of one file that remain in conflict."""
        path = await self._path(at)
        kept: list[HeldVersion] = []
        for rival in rivals:
            for index, other in enumerate(kept):
                if one := await self._reconciler.reconcile(kind, path, copy, other, rival):
                    kept[index] = one
                    break
            else:
                kept.append(rival)
        return kept

    async def save_version(self, file_id: FileId, version: ContentVersion) -> None:
        """Save a version of a family among the discarded ones, because a later merge drops it."""
        family = await self.state.family(file_id)
        for copy, file in family.members.items():
            if file.version == version:
                content = self.state.content(file_id[:FAMILY_SIZE] + copy)
                path = await self._path(file.locations[0])
                await self._reconciler.save(
                    family.kind, path, HeldVersion(version, file.facts, content)
                )

    async def repair(self) -> None:
        """Make the names a tree again. Each repair relies on those listed before it."""
        while True:
            if self._parents:
                await self._revive(self._parents.pop())
            elif self._moved:
                await self._break_cycle(self._moved.pop())
            elif self._names:
                location = self._names.pop()
                await self._separate(location)
                await self._limit_copies(location)
            else:
                return

    # ------------------------------------------------------------------ repairs

    async def _revive(self, directory: FileId) -> None:
        """Bring a deleted directory back if it has entries."""
        if directory == ROOT_ID:
            return
        old = await self.state.family(directory)
        if old.members:
            return
        if await self.state.has_entries(directory):
            family = await self._directory(directory)
            former = family.members[ORIGINAL]
            name = rules.new_name(former.locations[0], self._actor)
            facts = rules.with_attributes({name}, former.facts, self._actor)
            new = family._replace(members={ORIGINAL: SharedFile(None, frozenset(facts))})
            await self._put_family(directory[:FAMILY_SIZE], old, new, {})

    async def _break_cycle(self, directory: FileId) -> None:
        """Move one directory of a cycle to the root, the only place that cannot form another."""
        above: dict[FileId, Location] = {}
        while directory not in self._rooted and directory not in above:
            if (file := await self.state.find(directory)) is None:
                return
            above[directory] = file.locations[0]
            directory, _ = above[directory]
        if directory in self._rooted:
            self._rooted.update(above)
        else:
            chain = [*above]
            chosen = max(chain[chain.index(directory) :])
            await self._move_aside(chosen, above[chosen], ROOT_ID)
            # Its former ancestors may have kept other users out.
            facts = {f for f in (await self.state.file(chosen)).facts if f.field != MODE}
            facts.add(Fact(MODE, 0, pack((0o700, None)), self._actor.new_dot()))
            await self._put_file(chosen, SharedFile(None, frozenset(facts)), {})

    async def _separate(self, at: Location) -> None:
        """Leave a name to one file: a directory if there is one, and else the youngest."""
        while len(rivals := await self.state.files_at(at)) > 1:
            families = {rival: await self.state.family(rival) for rival in rivals}
            ranked = sorted(
                (f.kind == DIR, f.btime, f.members[rival[FAMILY_SIZE:]].version or (), rival)
                for rival, f in families.items()
            )
            *_, loser = ranked[-2]
            *_, winner = ranked[-1]
            kind = families[loser].kind
            if kind != families[winner].kind or not await self._unite(kind, at, winner, loser):
                directory, _ = at
                await self._move_aside(loser, at, directory)

    async def _unite(self, kind: int, at: Location, winner: FileId, loser: FileId) -> bool:
        """Try to make one file of two that have the same name and kind."""
        pair = [await self.state.file(file_id) for file_id in (winner, loser)]
        same_access = all(pair[0].value(field) == pair[1].value(field) for field in _ACCESS)
        first = await self._held(winner)
        second = await self._held(loser)
        if first and second:
            place = kind, await self._path(at), winner[FAMILY_SIZE:]
            united = await self._reconciler.reconcile(*place, first, second, may_share=same_access)
            if united is None:
                return False
            if united.content is second.content:
                winner, loser, first, second = loser, winner, second, first
            if united is not first:
                new = united.version._replace(origin=winner[FAMILY_SIZE:])
                await self._put_file(winner, SharedFile(new, first.facts), {new: united.content})
            if second.version in self._reconciler.dropped:  # Its inode must not show the winner.
                await self._rename(loser, {at: None})
                return True
        elif same_access:  # Both are directories, which have no versions.
            async for child in self.state.children(loser):
                locations = (await self.state.file(child)).locations
                names = {
                    (parent, name): (winner, name) for parent, name in locations if parent == loser
                }
                if names:
                    await self._rename(child, names)
        else:
            return False
        kept = await self.state.file(winner)
        gone = await self.state.file(loser)
        await self._rename(loser, {at: None})
        if same_access and kind in (DIR, REG) and len(gone.locations) == 1:
            await self._put_file(winner, self._absorbing(kept, loser, gone), {})
        return True

    def _absorbing(self, kept: SharedFile, gone_id: FileId, gone: SharedFile) -> SharedFile:
        """`kept` with a note that lets each site keep the inode that its programs have open."""
        passed_on = rules.inherited(
            kept.facts,
            (f for f in gone.facts if f.field not in (KEPT, REVIVED)),
            (XATTR, ABSORBED),
            self._actor,
        )
        facts = {*kept.facts, *passed_on}
        facts.add(Fact(ABSORBED + gone_id, 0, b"", self._actor.new_dot()))
        notes = [f for f in facts if f.field[:1] == ABSORBED and f.field not in MARKS]
        notes.sort(key=lambda fact: fact.dot[::-1])  # by counter, so the oldest comes first
        return kept._replace(facts=frozenset(facts.difference(notes[:-MAX_ABSORBED])))

    async def _limit_copies(self, at: Location) -> None:
        """Discard the oldest of too many conflict copies that one site has caused."""
        directory, name = at
        origin = parse_conflict(name)
        if origin is None:
            return
        copies = []
        for location, file_id in await self.state.entries(directory, name[:-TAG_SIZE]):
            _, other_name = location
            if parse_conflict(other_name) != origin:
                continue
            if held := await self._held(file_id):
                _, counter = held.version.dot
                copies.append((counter, location, file_id, held))
        for _, location, file_id, held in sorted(copies)[:-MAX_COPIES]:
            if await self._reconciler.is_awaited(held):
                continue
            kind = (await self.state.family(file_id)).kind
            await self._reconciler.discard(kind, await self._path(location), held)
            await self._rename(file_id, {location: None})

    # ------------------------------------------------------------------ steps

    async def _held(self, file_id: FileId) -> HeldVersion | None:
        version, facts = await self.state.file(file_id)
        if version is None:
            return None
        return HeldVersion(version, facts, self.state.content(file_id))

    async def _directory(self, directory: FileId) -> FileFamily:
        """A directory that may be deleted, or not merged yet."""
        for find in self._sources:
            if (family := await find(directory)).members:
                return family
        raise Corrupt(f"no state has directory {directory.hex()}, although it has entries")

    async def _path(self, location: Location) -> list[bytes]:
        """The path of a name, even before the repairs."""
        names: dict[FileId, bytes] = {}
        directory, name = location
        while directory not in names:
            names[directory] = name
            if directory != ROOT_ID:
                family = await self._directory(directory)
                directory, name = family.members[ORIGINAL].locations[0]
        return [*reversed(names.values())]

    async def _move_aside(self, file_id: FileId, old: Location, directory: FileId) -> None:
        site = author_of(self._actor.seen, file_id, await self.state.file(file_id))
        _, old_name = old
        attempt = 0
        while True:
            new = directory, conflict_name(old_name, site, file_id, attempt)
            if await self.state.files_at(new) in ([], [file_id]):
                return await self._rename(file_id, {old: new})
            attempt += 1

    async def _rename(self, file_id: FileId, names: Mapping[Location, Location | None]) -> None:
        """Replace or remove names. A file ends with its last name."""
        file = await self.state.file(file_id)
        old = {*map(name_field, names)}
        facts = {fact for fact in file.facts if fact.field not in old}
        facts |= {rules.new_name(new, self._actor) for new in names.values() if new is not None}
        renamed = file._replace(facts=frozenset(facts))
        await self._put_file(file_id, renamed if renamed.locations else None, {})

    async def _put_file(self, file_id: FileId, file: SharedFile | None, contents: Contents) -> None:
        old = await self.state.family(file_id)
        edited = {**old.members, file_id[FAMILY_SIZE:]: file}
        new = old._replace(members={copy: f for copy, f in edited.items() if f is not None})
        await self._put_family(file_id[:FAMILY_SIZE], old, new, contents)

    async def _put_family(
        self, family_id: bytes, old: FileFamily, new: FileFamily, contents: Contents
    ) -> None:
        if new == old or not (new.members or old.members):
            return
        self.changed.add(family_id)
        if new.kind == REG:
            await self._move_contents(family_id, old, new, contents)
        for location, file_id in await self.state.put_family(family_id, old, new):
            self._names.add(location)
            parent, _ = location
            self._parents.add(parent)
            if new.kind == DIR:
                self._moved.add(file_id)
        if new.kind == DIR and not new.members:
            self._parents.add(family_id + ORIGINAL)

    async def _move_contents(
        self, family_id: bytes, old: FileFamily, new: FileFamily, contents: Contents
    ) -> None:
        moves: dict[StoredContent, StoredContent | None] = {}
        for copy in sorted(old.members.keys() | new.members.keys()):
            was = old.members[copy].version if copy in old.members else None
            now = new.members[copy].version if copy in new.members else None
            if was != now:
                moves[self.state.content(family_id + copy)] = None if now is None else contents[now]
        moves = {target: source for target, source in moves.items() if target != source}
        while moves:  # A loser's extents are copied before the winner's replace them.
            target = next(target for target in moves if target not in moves.values())
            await target.replace(moves.pop(target))

"""The real merge of active-active sites against an oracle, with all storage in memory.

Three to five sites run random programs between any two commits of their workers. There are network
partitions, stale offers, skewed clocks, paused workers, killed workers whose last commit arrives
late, sites that are restored from an image, and a site that is away for long or for ever. Users at
several sites resolve the same conflict at once.

    lost write, resurrection   After each capture and merge, the shared state holds exactly the
                               writes that the site has heard of and no program has replaced. A
                               write may go only beside an equal one, or into the discarded ones.
    lost choice                What a user has renamed, linked or kept in a conflict survives the
                               deletions by users who had not seen that.
    mixed versions             An inode that was written at a site gets other content only after
                               a user has overwritten that write in place.
    lost attribute             The root has a value that no program has replaced.
    unsound tree               `fsck` finds nothing after each transaction.
    used too early             A version whose chunks are awaited is neither shown nor discarded.
    false conflict             A site that was only behind ends with the other site's state.
    not applied                Without local changes, one turn makes the volume show the state.
    endless merging            Healing in lockstep, in a mesh or a one-way ring, comes to an end.
    divergence, leftovers      All volumes are then equal, and deleted files have left no item.

The *shared state* is the tree that sites exchange. A site's *worker* repeats three steps: it
*captures* the changes of its volume into that state, *merges* the state of a peer, and *applies*
the result to the volume. An *offer* is a peer's state at some moment. A `Hearsay` is the oracle's
record of the user calls that a state reflects, and `x | Hearsay()` copies one. An *image* is a
backup of a whole site.
"""

from collections import Counter
from collections.abc import Coroutine
from contextlib import ExitStack, suppress
from random import Random
from typing import TYPE_CHECKING, NamedTuple
from unittest import mock

from dfs.client import states
from dfs.client.posix.attributes import get_inode
from dfs.errors import Corrupt, Fenced
from dfs.geo import trees
from dfs.geo.merge import applier, editor, merger
from dfs.geo.merge.awaited import may_await
from dfs.geo.merge.content import StoredContent
from dfs.geo.merge.records import (
    ENTRY_KEYS,
    EXTENT_KEYS,
    FAMILY_KEYS,
    ROOT_ID,
    XATTR,
    FileFamily,
)
from dfs.geo.merge.replica import CAPTURED, SHARED, SiteReplica
from dfs.geo.merge.state import SharedState, SiteActor
from dfs.geo.policy import NEWEST, ConflictPolicy
from dfs.system import scratch
from dfs.testing.geo import merge_mutants
from dfs.testing.geo.memory_site import (
    SALT,
    BrokenPromise,
    MemoryObjects,
    MemoryTrees,
    MemoryVolume,
    finish,
    pause,
    require,
)
from dfs.testing.geo.oracle import COMMON, ContentOracle, Hearsay, Write, write_of
from dfs.testing.geo.programs import (
    ALL_OPERATIONS,
    DIRECTORY_OPERATIONS,
    FILE_OPERATIONS,
    LABEL,
    RandomPrograms,
)
from dfs.volume.fsck.check import check
from dfs.volume.items import REG

if TYPE_CHECKING:
    from dfs.volume.view import Txn

NAME = "merge"
MUTANTS = merge_mutants.MUTANTS
STEPS = 200
ROUNDS = 12  # of healing in a mesh
INCOMING = ".incoming"


class _Offer(NamedTuple):
    root: bytes
    heard: Hearsay


class _Site:
    """A site, and what its shared state has heard of."""

    def __init__(
        self,
        name: str,
        objects: MemoryObjects,
        policy: ConflictPolicy,
        oracle: ContentOracle,
        random: Random,
        release: type[SiteReplica],
    ) -> None:
        self.release = release
        self._oracle = oracle
        self.paused_until = 0
        self.volume = MemoryVolume(name, objects)
        self.store = MemoryTrees(objects)
        self.programs = RandomPrograms(self.volume, objects, oracle, random)
        self.heard = Hearsay()
        self.fetched: dict[_Site, _Offer] = {}
        self.skew = random.randrange(1000)
        self.now = 0
        self.is_short_of_space = False
        self.awaited: set[bytes] = set()  # the contents whose chunks count as not fetched yet
        self._objects = objects
        self._policy = policy
        self._random = random
        self._worker: Coroutine[None, None, None] | None = None
        self._late: Txn | None = None  # the commit that a killed worker had in flight
        self.restart()
        self.take_image()

    @property
    def offer(self) -> _Offer:
        return _Offer(self.store.root(SHARED), self.heard)

    def restart(self) -> None:
        """Kill the worker, and continue from the stored state as a new actor."""
        if self._worker is not None:
            self._worker.close()
        self._worker, self._late, self.volume.in_flight = None, self.volume.in_flight, None
        actor = SiteActor(self._random.randbytes(8), self.volume.site)
        self.replica = self.release(self.store, actor, self._policy, self._objects)

    def take_image(self) -> None:
        done = self.programs.done | Hearsay()
        self._image = self.volume.checkpoint(), dict(self.store.roots), self.heard, done
        self._removed_in_image = [*self.programs.removed]

    def restore_image(self) -> None:
        """What the image had not captured counts as written again, with the same content."""
        checkpoint, roots, heard, done = self._image
        if done.made <= heard.made and done.labels <= heard.labels:
            self.restart()
            self.volume.restore(checkpoint)
            self.awaited = set()
            self.programs.shown = frozenset()
            self.programs.removed = [*self._removed_in_image]
            self.store.roots, self.heard, self.programs.done = dict(roots), heard, done | Hearsay()
            repeated = (c._replace(time=self.now, firm=False) for c in done.choices - heard.choices)
            self.programs.done.choices.update(repeated)

    def call(self, operation: str) -> None:
        """Run one operation of a user."""
        captured = self.volume.checkpoint() == self.store.root(CAPTURED)
        settled = captured and not finish(self.replica.bindings.pending())
        if settled:
            self.programs.shown = frozenset(self.heard.choices)
        self.programs.step(operation, self.now, self.heard, settled=settled)

    def step(self, peer: _Site) -> None:
        """Run the worker until its next `pause`, and start a new cycle if none is running."""
        if self._late is not None and self._random.random() < 0.3:
            self.programs.changes += self.volume.commit(self._late)
            self._late = None
        self._worker = self._worker or self.cycle(self.fetched.pop(peer, None))
        try:
            self._worker.send(None)
        except StopIteration:
            self._worker = None

    async def cycle(self, *offers: _Offer | None) -> None:
        changes = self.programs.changes
        if self.is_short_of_space:
            self.awaited = {data for data in sorted(self.awaited) if self._random.random() < 0.7}
            self.replica.is_awaited = self._is_awaited
        await self._capture()
        for offer in filter(None, offers):
            await self._merge(offer)
        if await self.replica.has_work():
            await self._apply()
            shared = self.store.root(SHARED)
            await self._capture()
            if changes == self.programs.changes:
                require(shared == self.store.root(SHARED), "false conflict: applying made a change")
                require(self.awaited or not await self.replica.bindings.pending(), "not applied")

    async def _apply(self) -> None:
        before = self.programs.writes()
        changes = self.programs.changes
        with suppress(Fenced):  # by the late commit of a killed worker
            await self.replica.apply(self.volume, self._random.randbytes(8))
        if self.awaited:
            used = {data for data, _ in (*self.programs.writes().values(), *self._discarded())}
            require(self.awaited.isdisjoint(used), "used too early")
        if changes == self.programs.changes:
            for ino, write in self.programs.writes().items():
                self._oracle.check_update(self.volume.site, before.get(ino, write), write)

    async def _is_awaited(self, content: StoredContent) -> bool:
        return await self._data(content) in self.awaited

    async def _data(self, content: StoredContent) -> bytes:
        found, _ = await content.window(0)
        return await content.read(found[-1].end if found else 0, self._objects)

    async def _leave_out_chunks(self, root: bytes) -> None:
        """Treat the new contents of an offer as awaited, as far as a real fetch may."""
        theirs = SharedState(self.store.open(root))
        seen = await theirs.vector()
        known = {data for data, _ in self.heard.made} | {COMMON}
        async for key, _ in theirs.tree.scan(EXTENT_KEYS):
            file_id = key[len(EXTENT_KEYS) : -8]
            if await may_await(self.replica.state, theirs, seen, file_id):
                self.awaited |= {await self._data(theirs.content(file_id))} - known

    async def _fetch(self, root: bytes) -> None:
        """Copy only the items that a real fetch would, so that the merge can read no others."""
        copy = self.store.open(self.store.root(SHARED))
        seen = await self.replica.state.vector()
        async for key, _, value in self.store.differences(self.store.root(SHARED), root):
            copies_all = self.release is not SiteReplica
            if copies_all or value is None or await self.replica.may_need(seen, copy, key):
                await copy.put(key, value)
        self.store.roots[INCOMING], nodes = await copy.build()
        self._objects.update(nodes)

    async def _capture(self) -> None:
        self.programs.allow_late_rivals()
        removals = len(self.programs.removed)
        checkpoint = self.volume.checkpoint()
        done = self.programs.done | Hearsay()
        await pause()
        await self._judge(self.replica.capture(checkpoint, self.now), done)
        del self.programs.removed[:removals]

    async def _merge(self, offer: _Offer) -> None:
        ours = await self.replica.state.vector()
        theirs = await SharedState(self.store.open(offer.root)).vector()
        if offer.root == self.store.root(SHARED) or (ours != theirs and ours.includes(theirs)):
            return
        await self._fetch(offer.root)
        if self.is_short_of_space:
            await self._leave_out_chunks(offer.root)
        await self._judge(self.replica.merge(INCOMING, self.now), offer.heard)
        if theirs.includes(ours) and self.heard.killed == offer.heard.killed:
            require(
                await self._entries(self.store.root(SHARED)) <= await self._entries(offer.root),
                "false conflict",
            )

    async def _entries(self, root: bytes) -> set[bytes]:
        return {key async for key, _ in self.store.open(root).scan(ENTRY_KEYS)}

    async def _judge(self, step: Coroutine[None, None, None], news: Hearsay) -> None:
        """Run a capture or merge that brings in the calls `news`, and check the shared state."""
        before = self.offer
        await step
        self.heard = heard = self.heard | news
        if self.offer == before:
            return
        held = await self.writes()
        alive = heard.made - heard.killed
        self._oracle.check_removals(heard, held)
        if gone := (alive | self._oracle.kept(heard)) - held.keys():
            saved = self._discarded()
            # `COMMON` is the only content that several writes share.
            has_equal = any(content == COMMON for content, _ in (*held, *saved))
            lost = {w for w in gone - saved if not (w[0] == COMMON and has_equal)}
            require(not lost, "lost write" if lost & alive else "lost choice")
            heard.dropped |= gone
        if heard.labels:
            label = (await self.replica.state.file(ROOT_ID)).value(XATTR + LABEL)
            require(label in heard.labels - heard.old_labels, "lost attribute")

    async def writes(self) -> Counter[Write]:
        """The contents in the shared state."""
        state = self.replica.state
        found = Counter[Write]()
        files = set()
        async for key, value in state.tree.scan(FAMILY_KEYS):
            family = FileFamily.decode(value)
            for copy, file in family.members.items():
                files.add(file_id := key[len(FAMILY_KEYS) :] + copy)
                require(file.locations or file_id == ROOT_ID, "leftovers: a file without a name")
                if (version := file.version) is not None:
                    data = version.target
                    if family.kind == REG:
                        data = await state.content(file_id).read(version.size, self._objects)
                    found[write_of(data, version.mtime)] += 1
        # The key of an extent has the file's ID between the prefix and the last 8 bytes.
        owners = {key[len(EXTENT_KEYS) : -8] async for key, _ in state.tree.scan(EXTENT_KEYS)}
        require(owners <= files, "leftovers: extents without a file")
        return found

    def _discarded(self) -> set[Write]:
        found = set()
        snapshot = MemoryVolume("", self._objects)
        for name in filter(states.is_partial, self.store.roots):
            snapshot.restore(self.store.root(name))
            require(not check(snapshot.view.scan(), SALT).problems, "unsound tree: discarded")
            for _, _, ino, _ in snapshot.entries():
                mtime = get_inode(snapshot.view.begin(), ino).mtime
                found.add(write_of(snapshot.read(ino), mtime))
        return found


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    """Run one seed, with this release at all sites."""
    return run_beside(None, seed, mutant)


def run_beside(old: type[SiteReplica] | None, seed: int, mutant: str | None = None) -> list[str]:
    """Run one seed. With `old`, the replica of an earlier release runs at one or two sites."""
    oracle = ContentOracle(strict=old is None)
    random = Random(seed)
    objects = MemoryObjects()
    policy = ConflictPolicy(1, ((random.choice("c*"), NEWEST),) if random.random() < 0.2 else ())
    small_limits = (
        (applier, "BATCH", [1, 3, 256]),
        (editor, "MAX_EXTENT_BYTES", [100, 1 << 20, 1 << 20]),
        (merger, "MAX_COPIES", [1, 10, 10]),
        (trees, "PAGE", [8, 256, 256, 256]),
        (trees, "SPILL_ITEMS", [8, 1000, 1000, 1000]),
    )
    with ExitStack() as stack:
        stack.enter_context(merge_mutants.broken(mutant))
        for module, name, values in small_limits:
            stack.enter_context(mock.patch.object(module, name, random.choice(values)))
        if seed % 3 == 2 and not mutant:  # Everything overflows into scratch space.
            stack.enter_context(mock.patch.multiple(scratch, IN_MEMORY=2, PAGE=2, FAN_IN=2))
            stack.enter_context(mock.patch.object(trees, "BUILT_BYTES", 2000))
        sites = [
            _Site(f"s{n}", objects, policy, oracle, random, old if old and n % 2 else SiteReplica)
            for n in range(random.choice([3, 3, 4, 5]))
        ]
        sites[0].is_short_of_space = seed % 2 == 1 and not (mutant or old)
        for site in sites:
            stack.callback(site.restart)
        try:
            _heal(_diverge(sites, random), random)
        except BrokenPromise as e:
            return [str(e)]
        except Corrupt as e:
            return [f"unsound tree: {e}"]
    return []


def _diverge(sites: list[_Site], random: Random) -> list[_Site]:
    """Run programs, workers and faults, and return the sites that take part in the healing."""
    mixes = DIRECTORY_OPERATIONS, FILE_OPERATIONS, ALL_OPERATIONS
    (operations,) = random.choices(mixes, (0.15, 0.3, 0.55))
    # `busy` is the share of steps in which a user acts. The site `away`, if there is one, sits out
    # the second half.
    busy, away = random.choice([0.1, 0.25, 0.4]), random.choice([*sites, None])
    side = dict.fromkeys(sites, 0)  # each site's side of the network partition
    for tick in range(1, STEPS):
        site = random.choice(sites)
        peer = random.choice(sites)
        draw = random.random()
        for n, each in enumerate(sites):
            each.now = (tick + each.skew) * 10 + n  # Adding `n` keeps the sites' times distinct.
        if away in (site, peer) and tick > STEPS // 2:
            continue
        if draw < 0.01:
            side = {each: random.randrange(random.choice([1, 2, 3])) for each in sites}
        elif draw < 0.04:
            if draw < 0.02:  # The site is upgraded, and continues from its stored state.
                site.release = SiteReplica
            site.restart()
        elif draw < 0.05:
            site.take_image()
        elif draw < 0.055:
            site.restore_image()
        elif draw < 0.065:
            site.paused_until = tick + random.randrange(40)
        elif draw < 0.095 and site is not peer:
            _call_at_both(site, peer, random.choice(["contend", "resolve"]))
        elif draw < 0.095 + busy or tick < site.paused_until:
            site.call(random.choice(operations))
        else:
            for _ in range(random.choice([1, 2, 8, 20])):
                site.step(peer)
                if site.volume.in_flight and (draw := random.random()) < busy / 2:
                    if draw < busy / 8:
                        site.restart()
                    else:
                        site.call(random.choice(["write", random.choice(operations)]))
                    break
            if side[site] == side[peer]:
                peer.fetched[site] = site.offer
    returns = random.random() < 0.5
    return [site for site in sites if returns or site is not away]


def _call_at_both(one: _Site, other: _Site, operation: str) -> None:
    """Let two sites see the same files, and then run an operation at each."""
    for site, peer in ((one, other), (other, one)):
        site.restart()
        finish(site.cycle(peer.offer))
    for site in (one, other):
        site.call(operation)


def _heal(sites: list[_Site], random: Random) -> None:
    """Exchange offers without faults until all states are equal, and compare the volumes."""
    ring = random.random() < 0.5
    for site in sites:
        site.is_short_of_space = False
        site.awaited = set()
        site.restart()
        finish(site.cycle())
    for _ in range(ROUNDS * (len(sites) if ring else 1)):
        offers = [site.offer for site in sites]
        if len({offer.root for offer in offers}) == 1:
            break
        for n, site in enumerate(sites):  # in lockstep, so that all sites repair the same things
            finish(site.cycle(*([offers[n - 1]] if ring else offers)))
    else:
        raise BrokenPromise("endless merging")
    first, *others = [site.volume.listing() for site in sites]
    require(all(listing == first for listing in others), "divergence")
    shown = {file.content for file in first.values() if file.content}
    require(shown == {content for content, _ in finish(sites[0].writes())}, "not applied")

"""A client loses its write lease with closed files pending, and returns.

The writer changes two directory trees while its requests, or only the replies, are lost. A rival
then takes over, and changes one of the trees. In some runs the leader drops the journal entries of
that time, and in some the writer is cut off again while it reintegrates. The checks compare what
the programs of both clients saw with the final volume, in addition to those of `lease_audit`:

    R1  Every file that the writer closed is in the volume, unless the rival saw and changed it.
    R2  Every file that the rival wrote has the rival's content.
    R3  Nothing that the rival removed comes back.
    R4  Unless the writer is fenced, the tree that the rival left alone is as the writer left it.
    R5  A file that lacks the writer's changes is reported, and only its owner can read the copy.
    R6  Nothing that was written under a lock appears in place after the rival has had that lock.
    R7  A writer that is fenced has applied nothing since the rival's last change.
    R8  The writer is not fenced if the rival has only read, and the journal is complete. A
        restart of the leader makes no difference.

To *reintegrate* is to apply the changes of a lost session in a new one. After a conflict, the
writer instead saves copies of its files in `LOST_AND_FOUND` and is *fenced*: its session ends for
good. The two trees are `top/private`, which the rival leaves alone, and `top/contested`.
"""

import errno
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple
from unittest import mock

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.data.writing.write_errors import WriteErrors
from dfs.client.filesystem import FileSystem
from dfs.client.reintegration import merge, replay
from dfs.client.reintegration.conflict_copies import LOST_AND_FOUND
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.reintegration.journal_search import RecentCommits
from dfs.client.session.commit.committer import Committer
from dfs.client.session.locking.lock_client import LockClient
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.metadata.leader.replica import VolumeReplica
from dfs.testing.client.lease_audit import JournalAudit
from dfs.testing.client.scenario_rivals import restart_leader
from dfs.testing.clusters.whole_cluster import WholeCluster, assume_fast_link, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario
from dfs.volume import entries
from dfs.wire.methods import volume_rpc

NAME = "reintegration"
MUTANTS = {
    "discard": "the changes under a lost lease are discarded, as in release 0.3",
    "overwrite": "operations are applied without a check for conflicts",
    "repeat": "operations that the lost session had committed are applied again",
    "repeat_own": "operations that an interrupted reintegration had committed are applied again",
    "unfenced": "operations are applied although another client has had their lock",
    "silent": "lost changes are not reported",
    "partial": "the operations before the first conflict are applied",
    "timid": "every lock counts as contested",
}
NAMES = (b"a", b"b", b"c", b"d", b"e")
REFUSALS = (errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY, errno.EISDIR, errno.ENOTDIR, errno.EINVAL)


class _Node(NamedTuple):
    """What a program sees under a path."""

    ino: int
    parent: int
    mode: int
    content: bytes | None  # None for a directory


_Tree = dict[tuple[bytes, ...], _Node]


@dataclass
class ReintegrationTrace:
    """The results of one run."""

    violations: list[str] = field(default_factory=list)
    subtree_lease: bool = False
    interruptions: int = 0
    copies: int = 0
    fenced: bool = False


async def _walk(fs: FileSystem, top: int, path: tuple[bytes, ...] = ()) -> _Tree:
    found = {}
    for name, _, attr in await fs.list(top, 0, 1000):
        content = None
        if attr.is_dir:
            found.update(await _walk(fs, attr.ino, (*path, name)))
        else:
            handle = await fs.open(attr.ino, refreshed=True)
            content = bytes(await fs.read(handle, 0, attr.size))
            await fs.release(handle)
        found[*path, name] = _Node(attr.ino, top, attr.mode, content)
    return found


def _contents(tree: _Tree) -> dict[int, bytes]:
    return {node.ino: node.content for node in tree.values() if node.content is not None}


async def _change(fs: FileSystem, top: int, random: Random) -> None:
    """Make one random change below a directory."""
    await trio.sleep(random.choice((0.001, 0.001, 0.02)))
    directories = [top]
    for directory in directories:
        directories += [attr.ino for _, _, attr in await fs.list(directory) if attr.is_dir]
    here, there = ((random.choice((top, *directories)), random.choice(NAMES)) for _ in range(2))
    attr, choice = await fs.find(*here), random.random()
    try:
        if attr is None and choice < 0.2:
            await fs.mkdir(*here, 0o755)
        elif attr is None or (choice < 0.5 and attr.is_file):
            await _write(fs, here, random)
        elif choice < 0.7:
            await fs.rename(*here, *there, random.choice((0, 0, 2)))  # 2 is RENAME_EXCHANGE.
        elif choice < 0.75:
            await fs.setattr(attr.ino, mode=random.choice((0o750, 0o775)))
        elif choice < 0.8 and attr.is_file:
            await fs.link(attr.ino, *there)
        else:
            await (fs.rmdir if attr.is_dir else fs.unlink)(*here)
    except FsError as e:
        if e.errno not in REFUSALS:
            raise


async def _write(fs: FileSystem, place: tuple[int, bytes], random: Random) -> None:
    attr, handle = await fs.create(*place, 0o644, exclusive=False, truncate=random.random() < 0.2)
    at = random.randint(0, attr.size)
    choice = random.random()
    if choice < 0.15:
        await fs.clear(handle, at, at + 3000)
    elif choice < 0.3:
        await fs.setattr(attr.ino, size=at)
    data = random.randbytes(random.choice((8, 8, 3000, 20_000)))
    await (fs.append(handle, data) if choice < 0.7 else fs.write(handle, at, data))
    await fs.flush(handle)
    await fs.release(handle)


class _Run:
    """One loss of the lease, and what both clients saw."""

    def __init__(self, world: WholeCluster, writer: FileSystem, rival: FileSystem) -> None:
        self.world = world
        self.writer = writer
        self.rival = rival
        self.random = world.random
        self.trace = ReintegrationTrace()
        self.top = self.private = self.contested = 0  # inode numbers
        self.closed: _Tree = {}  # as the writer left it
        self.before_lock: _Tree | None = None  # the tree when the writer took the lock, if it did
        self.seen: set[tuple[int, bytes]] = set()  # the versions that the rival has read
        self.rival_wrote: dict[int, bytes] = {}
        self.rival_removed: set[int] = set()
        self.interrupted = False
        self.lock_file = 0
        self.rival_locked = False
        self.rival_only_reads = self.random.random() < 0.4
        self.may_conflict = False  # The rival has changed something, or trimmed the journal.
        self.rival_left: _Tree = {}  # as the rival left it

    def cut_off(self) -> None:
        """Drop the replies of the metadata nodes to the writer, and sometimes its requests too."""
        # The first of a machine's `names` is its metadata node.
        both = self.random.random() < 0.4
        for machine in self.world.machines:
            self.world.network.block(machine.names()[0], "writer")
            if both:
                self.world.network.block("writer", machine.names()[0])

    async def play(self) -> None:
        with trio.fail_after(60):
            await self._get_lease()
            await self._write_while_cut_off()
        await self._let_rival_work()
        if self.random.random() < 0.4:
            await restart_leader(self.world, self.rival.session.volume)
        interruptions = self.random.choice((0, 0, 1, 2))
        real = Committer.submit

        def submit(committer: Committer, submission: Any) -> None:
            ours = committer._state.cluster is self.writer.session.cluster
            due = self.trace.interruptions < interruptions and not self.interrupted
            # A commit while the writer's session is `over` belongs to its reintegration.
            if ours and due and self.writer.session.over and self.random.random() < 0.4:
                self.interrupted = True
                self.cut_off()
            real(committer, submission)

        with mock.patch.object(Committer, "submit", submit), trio.fail_after(600):
            self.world.network.heal()
            # Wait until the writer has its second session, or is fenced.
            while self.writer.session.generation == 1 and not self.writer.session.has_ended:
                await trio.sleep(0.5)
                if self.interrupted:
                    await trio.sleep(self.writer.session.deadline + 5)
                    await self._let_rival_work()
                    self.trace.interruptions += 1
                    self.interrupted = False
                    self.world.network.heal()
        await self.rival.session.refresh()
        self.trace.fenced = self.writer.session.has_ended
        found = await self.rival.find(ROOT_INO, LOST_AND_FOUND)
        saved = await _walk(self.rival, found.ino) if found else {}
        self.trace.violations += self._judge(await _walk(self.rival, self.top), saved)

    async def _get_lease(self) -> None:
        """Work until the writer has a write lease that covers `top`.

        In half of the runs the rival writes elsewhere, so that the lease is on a subtree only.
        """
        fs = self.writer
        shared = self.random.random() < 0.5
        if not shared:
            await self._collect_lock_reports()
        self.top = (await fs.mkdir(ROOT_INO, b"top", 0o755)).ino
        self.private = (await fs.mkdir(self.top, b"private", 0o755)).ino
        self.contested = (await fs.mkdir(self.top, b"contested", 0o755)).ino
        elsewhere = (await self.rival.mkdir(ROOT_INO, b"elsewhere", 0o755)).ino if shared else 0
        steps = 0
        while (steps := steps + 1) < 15 or not fs.session.rights(self.top).writable:
            if steps > 30:  # The writer may have a separate lease on each tree.
                await fs.setattr(self.top, mtime=steps)
            if shared:
                await self.rival.setattr(elsewhere, mtime=steps)
            await _change(fs, self.random.choice((self.private, self.contested)), self.random)
            await trio.sleep(0.1)

    async def _collect_lock_reports(self) -> None:
        """Make the rival report to the final leader now; a report recalls the lease on `/`."""
        fs = self.writer
        attr, handle = await fs.create(ROOT_INO, b"first lock", 0o644)
        for step in range(6):  # The leader moves to the machine of the lease holder.
            await trio.sleep(0.5)
            await fs.setattr(attr.ino, mtime=step)
        await fs.lock(handle, spec := LockSpec(handle, flock=True))
        await fs.unlock(handle, spec)
        await fs.release(handle)
        await trio.sleep(5)

    async def _write_while_cut_off(self) -> None:
        fs = self.writer
        random = self.random
        attr, handle = await fs.create(self.top, b"lock", 0o644)
        spec = LockSpec(handle, flock=True)
        self.lock_file = attr.ino
        while not fs.session.locks.answers_locally(attr.ino):  # It is lent with a stable lease.
            await _change(fs, self.private, random)
            await fs.lock(handle, spec)
            await fs.unlock(handle, spec)
            await trio.sleep(0.3)
        self.trace.subtree_lease = not fs.session.rights().writable
        # On a link that has not proved to be fast, the writer would wait after a few changes.
        assume_fast_link(fs.session)
        self.cut_off()
        lock_at = random.randrange(50)  # If the loop ends before this step, no lock is taken.
        for step in range(random.randint(5, 40)):
            if step == lock_at:
                self.before_lock = await _walk(fs, self.top)
                await fs.lock(handle, spec)
            await _change(fs, random.choice((self.private, self.contested)), random)
            if random.random() < 0.1:
                fs.session.start_sync()
        await fs.release(handle)
        self.closed = await _walk(fs, self.top)
        await trio.sleep(0.2)
        self.world.network.isolate("writer")

    async def _let_rival_work(self) -> None:
        fs = self.rival
        random = self.random
        await fs.session.refresh()
        tree = await _walk(fs, self.top)
        before = _contents(tree)
        self.seen |= before.items()
        changes = not self.rival_only_reads
        if changes and random.random() < 0.3:  # It consumes everything, as a spool's reader does.
            self.may_conflict = True
            for path, node in tree.items():
                if path[0] == b"contested" and path[1:]:
                    await (fs.rmdir if node.content is None else fs.unlink)(node.parent, path[-1])
        for _ in range(random.choice((0, 3, 10)) if changes else 0):
            self.may_conflict = True
            await _change(fs, self.contested, random)
        is_first_visit = not self.trace.interruptions and not self.interrupted
        if is_first_visit and (b"lock",) in tree and random.random() < 0.5:
            handle = await fs.open(self.lock_file)
            await fs.lock(handle, LockSpec(handle, flock=True))
            await fs.release(handle)
            self.rival_locked = True
        self.rival_left = await _walk(fs, self.top)
        after = _contents(self.rival_left)
        self.rival_removed |= before.keys() - after.keys()
        self.rival_wrote |= dict(after.items() - before.items())
        trims_journal = changes and random.random() < 0.4
        for step in range(3 if trims_journal else 0):  # Checkpoints trim the journal.
            self.may_conflict = True
            await fs.setattr(ROOT_INO, mtime=step)
            await fs.session.commit_pending()
            request = volume_rpc.MarkRequest(fs.session.volume, round=entries.SAME)
            await fs.session._state.router.ask(volume_rpc.MARK, request, timeout=5)
            await trio.sleep(1)

    def _judge(self, final: _Tree, saved: _Tree) -> Iterator[str]:
        """Yield the violations, given the trees below `top` and below `LOST_AND_FOUND`."""
        yield from self._judge_files(final, saved)
        if self.trace.fenced:
            if final != self.rival_left:
                yield "R7: a fenced writer has applied a part of its changes"
            if not (self.may_conflict or (self.rival_locked and self.before_lock is not None)):
                yield f"R8: {self.writer.session.fence_reason}"
            return
        for path in sorted(self.closed.keys() | final.keys()):
            if path[0] == b"private" and final.get(path) != self.closed.get(path):
                yield f"R4: {path} differs"
        if saved or self.writer.files.errors.losses:
            yield "R4: a writer that continues has lost changes"

    def _judge_files(self, final: _Tree, saved: _Tree) -> Iterator[str]:
        contents = _contents(final)
        reported = self.writer.files.errors.losses
        touched = self.rival_removed | self.rival_wrote.keys()
        taken = {content for ino, content in self.seen if ino in touched}
        kept = {*contents.values(), *_contents(saved).values(), *taken}
        for path, node in saved.items():
            self.trace.copies += node.content is not None
            if node.mode & 0o077:
                yield f"R5: other users can read {path}"
        for path, (ino, _, _, content) in self.closed.items():
            if content is None or (ino, content) in self.seen:
                continue
            if content not in kept:
                yield f"R1: the content of {path} is gone"
            if contents.get(ino) != content and ino not in reported:
                yield f"R5: the loss of {path} is not reported"
            if self.before_lock is None or not self.rival_locked:
                continue
            if _contents(self.before_lock).get(ino) != content == contents.get(ino):
                yield f"R6: {path} was written under a lock that the rival has had since"
        for ino, content in self.rival_wrote.items():
            if ino not in self.rival_removed and contents.get(ino) != content:
                yield f"R2: the rival's file {ino:x} was overwritten or removed"
        for ino in sorted(self.rival_removed & contents.keys()):
            yield f"R3: file {ino:x} has come back"


def _broken(mutant: str | None) -> AbstractContextManager[Any]:
    resolve = replay.StrandedReplay.resolve

    async def forget(self: replay.StrandedReplay, session: Session, recent: RecentCommits) -> None:
        if self._sent is not None and self._sent.atomic == (mutant == "repeat_own"):
            self._sent = None
        await resolve(self, session, recent)

    async def answer(*_arguments: object) -> bool:
        return mutant != "timid"

    if mutant == "partial":
        return mock.patch.multiple(
            replay.StrandedReplay, rehearse=answer, require_names_unused=answer
        )
    patches: dict[str, tuple[object, str, Callable[..., Any]]] = {
        "discard": (Session, "set_reintegrator", lambda *_: None),
        "overwrite": (merge, "conflicts", lambda *_: False),
        "repeat": (replay.StrandedReplay, "resolve", forget),
        "repeat_own": (replay.StrandedReplay, "resolve", forget),
        "unfenced": (LockClient, "_ask_to_reclaim", answer),
        "timid": (LockClient, "_ask_to_reclaim", answer),
        "silent": (WriteErrors, "record", lambda *_, **__: None),
    }
    return mock.patch.object(*patches[mutant]) if mutant else nullcontext()


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> ReintegrationTrace:
    journals: dict[bytes, dict[int, bytes]] = {}
    on_chosen = VolumeReplica._on_chosen
    random = Random(seed)

    def record(self: VolumeReplica, seq: int, entry: bytes) -> None:
        journals.setdefault(self.volume, {})[seq] = entry
        on_chosen(self, seq, entry)

    with (
        _broken(mutant),
        mock.patch.object(VolumeReplica, "_on_chosen", record),
        mock.patch("dfs.metadata.leader.view.tail.TAIL_BYTES", 1000),
        mock.patch.object(replay, "GROUP", random.choice((1, 7, replay.GROUP))),
    ):
        return run_scenario(_main, random, journals, seed=seed)


async def _main(random: Random, journals: dict[bytes, dict[int, bytes]]) -> ReintegrationTrace:
    async with make_whole_cluster(random, delay=(0.0005, 0.002)) as world:
        await world.create_volume("v")
        with trio.CancelScope() as clients:
            async with (
                world.filesystem(
                    world.connect("writer"), "v", deadline=5.0, after_conflict=AfterConflict.FENCE
                ) as writer,
                world.filesystem(world.connect("rival"), "v") as rival,
            ):
                played = _Run(world, writer, rival)
                await played.play()
                journal = journals[rival.session.volume]
                salt = rival.session.params["salt"]
                played.trace.violations += JournalAudit().violations(journal, salt)
                clients.cancel()
                await trio.lowlevel.checkpoint()
    del played.trace.violations[10:]
    return played.trace

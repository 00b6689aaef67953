"""What a mount could not commit before it ended reaches the volume once, or `/lost+found`."""

import contextlib
import functools
import socket
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.registry import open_registry
from dfs.client.reintegration import reintegrator
from dfs.client.reintegration.journal_search import RecentCommits
from dfs.client.rollback import roll_back
from dfs.client.session.naming import make_session_name
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.snapshots import create_snapshot
from dfs.errors import DfsError, FsError, InUse, InvalidArgument
from dfs.fuse.survive.log_export import export_changes
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.survive.spares import SupervisorHandoff
from dfs.mounts.saved.change_file import SavedHeader
from dfs.mounts.saved.directory import SavedChanges, find_saved
from dfs.system import linux
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.hard_scene import LOCK, cluster_with_volume, mount, put
from tests.sim.saved_steps import apply, final_state, save
from tests.support.plugins.pinned import expect_case, expect_violation
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers
from tests.unit.metadata.gc.gc_cluster import gc_cluster

LARGE = bytes(range(256)) * 2400  # needs a chunk


def salvage(fs, recovery, directory):
    """Let the process of a mount die, and save its handoff log as its supervisor does."""
    exported = export_changes(recovery.log, 10**18, exclusive=fs.session.exclusive)
    fs.reintegrator.strand("the process has died")
    fs.reintegrator.hand_over("the process has died")
    if exported is None:
        return None
    volume, changes = exported
    header = SavedHeader(b"", b"", "v", volume, b"/mnt", encrypted=False)
    with SavedChanges.creating(directory, header, changes, None) as saved:
        return saved


@contextlib.asynccontextmanager
async def surviving_mount(world, **options):
    """Yield a file system that keeps a handoff log, and its `MountRecovery`."""
    log = linux.memfd_create("handoff")
    recovery = MountRecovery(SupervisorHandoff(log, socket.socket().detach(), -1, -1, 0))
    succession = recovery.succession(SessionRecovery())
    options |= {"succession": succession, "make": recovery.wrap_factory(FileSystem)}
    name = succession.session_name(f"mount /{options.get('client', 'a')}", world.clock.time_ns())

    async def find_root():
        return ROOT_INO

    with recovery._socket, open(log, "rb"):  # noqa: ASYNC230 - it is in memory
        async with named_mount(world, name=name, **options) as fs:
            await recovery.root(fs, find_root)
            await recovery.restore(fs, handlers(fs, RecordingInvalidator()))
            yield fs, recovery


def named_mount(world, client="a", name="", **options):
    name = name or make_session_name(f"mount /{client}", world.clock.time_ns(), pid=7)
    return world.filesystem(
        world.connect(client),
        "v",
        name=name,
        deadline=float("inf"),
        coherent_writes=True,
        **options,
    )


@dataclass
class Program:
    """Works on a mount. `files` is what its calls have been told, and `coming` adds one more."""

    random: Random
    files: dict = field(default_factory=dict)
    coming: dict = field(default_factory=dict)

    async def call(self, operation, **changes):
        merged = self.files | {name.encode(): data for name, data in changes.items()}
        self.coming = {name: data for name, data in merged.items() if data is not None}
        result = await operation
        self.files = self.coming
        return result

    async def run(self, fs):
        random = self.random
        _, log = await self.call(fs.create(ROOT_INO, b"log", 0o644), log=b"")
        _, table = await self.call(fs.create(ROOT_INO, b"table", 0o644), table=b"")
        for number in range(10**6):
            data = b"<%d>" % number + random.randbytes(random.choice((5, 5, 3000, 40_000)))
            name = f"f{number}"
            closed = [each for each in self.files if each.startswith(b"f")]
            match random.choice(("append", "append", "overwrite", "create", "rename", "unlink")):
                case "append":
                    await self.call(fs.append(log, data), log=self.files[b"log"] + data)
                case "overwrite":
                    old = self.files[b"table"]
                    at = random.randint(0, len(old))
                    new = old[:at] + data + old[at + len(data) :]
                    await self.call(fs.write(table, at, data), table=new)
                case "create":
                    creation = fs.create(ROOT_INO, name.encode(), 0o644)
                    _, handle = await self.call(creation, **{name: b""})
                    await self.call(fs.write(handle, 0, data), **{name: data})
                    if random.random() < 0.7:
                        await fs.flush(handle)
                        await fs.release(handle)
                case "rename" if closed:
                    old = random.choice(closed)
                    moved = {old.decode(): None, name: self.files[old]}
                    await self.call(fs.rename(ROOT_INO, old, ROOT_INO, name.encode()), **moved)
                case "unlink" if closed:
                    old = random.choice(closed)
                    await self.call(fs.unlink(ROOT_INO, old), **{old.decode(): None})
            await trio.sleep(random.choice((0, 0, 0.02, 0.2)))


def begin_outage(world, kind, client):
    for machine in world.machines:
        metadata, chunkserver = machine.names()
        if kind == "power":
            machine.crash()
        elif kind == "chunkservers":
            world.network.block(client, chunkserver)
        elif kind == "replies":
            world.network.block(metadata, client)
        else:
            world.network.isolate(client)


async def end_outage(world):
    world.network.heal()
    for machine in world.machines:
        if not machine.up:
            await machine.start()


OUTAGES = ("network", "replies", "replies", "power", "chunkservers")


@dataclass
class Trace:
    had_commit_in_doubt: bool = False
    was_killed: bool = False  # an attempt
    was_repeated: bool = False
    conflict: str = ""
    violations: list = field(default_factory=list)


async def work_until_the_end(world, random, directory, trace, *, dies, **options):
    program = Program(random)

    async def run():
        with contextlib.suppress(FsError):  # The end of the mount fails its call.
            await program.run(fs)

    async with surviving_mount(world, **options) as (fs, recovery), trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await trio.sleep(random.uniform(0.5, 2))
        begin_outage(world, random.choice(OUTAGES), "a")
        await trio.sleep(random.choice((0.3, 2, 40)))
        dirty = fs.files.dirty.files.values()
        trace.had_commit_in_doubt = any(
            attempt.has_appends and attempt.trace.in_doubt
            for attempt in filter(None, map(fs.files.commits.unanswered, dirty))
        )
        states = program.files, program.coming
        saved = salvage(fs, recovery, directory) if dies else save(fs, directory)
        assert export_changes(recovery.log, 0, exclusive=False) is None
        nursery.cancel_scope.cancel()
    await end_outage(world)
    return saved, states


async def apply_under_faults(world, random, saved, trace):
    for fault in (*random.choices(("kill", "outage"), k=random.choice((0, 0, 1, 2))), *[None] * 9):
        if saved is None or not saved.is_kept():
            return
        async with trio.open_nursery() as nursery:

            async def strike(fault=fault, delay=random.uniform(0, 0.8)):  # noqa: B008 - once a turn
                await trio.sleep(delay)
                if fault == "kill":
                    trace.was_killed = True
                    nursery.cancel_scope.cancel()
                elif fault:
                    begin_outage(world, random.choice(OUTAGES), "applier")

            nursery.start_soon(strike)
            try:
                trace.conflict = await apply(world, saved)
            except DfsError:
                trace.was_repeated = True
            nursery.cancel_scope.cancel()
        await end_outage(world)
        await trio.sleep(5)
    trace.violations.append("the changes are still saved")


async def story(seed, directory, dies):
    random = Random(seed)
    trace = Trace()
    options = random.choice(({}, {}, {"mode": "rwx"}, {"delegate": False}))
    rival = random.choice((None, None, b"theirs", b"table"))
    async with cluster_with_volume(seed) as world:
        saved, states = await work_until_the_end(
            world, random, directory, trace, dies=dies, **options
        )
        await trio.sleep(random.choice((0, 20)) if rival is None else 40)
        if rival:
            async with mount(world, "b") as fs:
                attr = await fs.find(ROOT_INO, rival)
                if attr is not None:
                    await fs.unlink(ROOT_INO, rival)
                await put(fs, rival, b"rival")
        await apply_under_faults(world, random, saved, trace)
        files, copies = await final_state(world)
    if rival and files.pop(rival, None) != b"rival":
        trace.violations.append("the other client's file was overwritten")
    expected = [{name: data for name, data in each.items() if name != rival} for each in states]
    if not (trace.conflict or trace.was_killed):
        if files not in expected:
            trace.violations.append("the volume differs from what the program was told")
    elif not any(
        {*each.values()} <= {*files.values(), *(data for _, data in copies)} for each in expected
    ):
        trace.violations.append("a file is neither in its place nor in /lost+found")
    if not any(each.get(b"log", b"").startswith(files.get(b"log", b"")) for each in expected):
        trace.violations.append("an append is repeated or missing")
    has_cause = (
        trace.was_killed or trace.was_repeated or rival == b"table" or (rival and (options or dies))
    )
    if trace.conflict and not has_cause:
        trace.violations.append(f"a conflict without a cause: {trace.conflict}")
    return trace


def simulate(seed, *, dies=False):
    with tempfile.TemporaryDirectory() as directory:
        return run_seeded(functools.partial(story, seed, Path(directory), dies), seed=seed)


@pytest.mark.full
@pytest.mark.sweep(range(30))
def test_saved_changes_take_effect_once_or_are_copied(seed):
    assert simulate(seed).violations == []


@pytest.mark.full
@pytest.mark.sweep(range(30))
def test_the_handoff_log_of_a_dead_process_takes_effect_once_or_is_copied(seed):
    assert simulate(seed, dies=True).violations == []


@pytest.mark.full
def test_an_append_without_a_reply_is_not_repeated_after_a_killed_attempt():
    def trial(seed):
        trace = simulate(seed)
        assert trace.violations == [], f"seed {seed}"
        return trace.had_commit_in_doubt and trace.was_killed

    expect_case(trial, 106, "a killed attempt with an append in doubt", seeds=range(1000))


@pytest.mark.mutant
@pytest.mark.parametrize(
    ("mutant", "seed"), [("forgets the commit", 25), ("forgets the attempt", 14)]
)
def test_the_oracle_notices_a_repeated_append(monkeypatch, mutant, seed):
    begin_attempt = SavedChanges.begin_attempt

    def forgetfully(saved):
        changes = begin_attempt(saved)
        if mutant == "forgets the commit":
            return changes._replace(files=[file._replace(commit=None) for file in changes.files])
        return changes._replace(stranded=changes.stranded._replace(in_doubt=False))

    monkeypatch.setattr(SavedChanges, "begin_attempt", forgetfully)
    expect_violation(lambda seed: simulate(seed).violations, seed, "an append is repeated")


async def hold_lease(fs):
    for _ in range(100):
        await fs.setattr(ROOT_INO, mode=0o755)
        await fs.sync()
        if fs.session.rights().writable:
            return
        await trio.sleep(0.1)
    raise AssertionError("the lease was not granted")


async def save_in_outage(world, directory, *, locked=False, **options):
    """Save a new file /top/new, and an overwrite of the middle of /top/old."""
    async with named_mount(world, **options) as fs:
        top = (await fs.mkdir(ROOT_INO, b"top", 0o755)).ino
        _, old = await fs.create(top, b"old", 0o644)
        await fs.write(old, 0, b"[old]")
        if locked:
            await fs.lock(old, LOCK)
        await fs.fsync(old)
        await force_checkpoint(world.connect("operator"), fs.session.volume)
        await trio.sleep(5)  # The mount fetches the new tree.
        await hold_lease(fs)
        await fs.session.commit_pending()
        _, new = await fs.create(top, b"new", 0o644)
        await fs.write(new, 0, LARGE)
        await fs.flush(new)  # The chunk is stored, and no commit refers to it yet.
        world.network.isolate("a")
        await fs.write(old, 1, b"new")
        await trio.sleep(40)
        saved = save(fs, directory)
        with pytest.raises(FsError):
            await fs.fsync(old)
    world.network.heal()
    return saved


SAVED = {b"top/old": b"[new]", b"top/new": LARGE}


@pytest.mark.parametrize("has_conflict", [False, True])
async def test_saved_changes_outlast_the_collection_of_their_tree_and_chunks(
    tmp_path, monkeypatch, has_conflict
):
    async def read_trimmed_journal(session, *_):
        return RecentCommits(session.view.seq, [])

    monkeypatch.setattr(reintegrator, "read_commits", read_trimmed_journal)
    async with gc_cluster() as gc:
        saved = await save_in_outage(gc.world, tmp_path)
        async with mount(gc.world, "b") as fs:
            if has_conflict:
                await fs.unlink((await fs.lookup(ROOT_INO, b"top")).ino, b"old")
            for turn in range(4):
                await fs.mkdir(ROOT_INO, b"%d" % turn, 0o755)
                await fs.sync()
                await gc.round(urgent=True)
        assert bool(await apply(gc.world, saved)) == has_conflict
        files, copies = await final_state(gc.world)
    assert (files, dict(copies)) == (({}, SAVED) if has_conflict else (SAVED, {}))
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("is_contested", [False, True])
async def test_changes_under_a_lock_are_copied_if_another_client_has_had_it(tmp_path, is_contested):
    async with cluster_with_volume() as world:
        saved = await save_in_outage(world, tmp_path, locked=True)
        if is_contested:
            async with mount(world, "b") as fs:
                old = await fs.lookup((await fs.lookup(ROOT_INO, b"top")).ino, b"old")
                await fs.lock(await fs.open(old.ino, writable=True), LOCK)
        assert ("one of its locks" in await apply(world, saved)) == is_contested
        files, copies = await final_state(world)
    assert (dict(copies) if is_contested else files) == SAVED


async def test_changes_wait_for_the_end_of_a_later_exclusive_mount_and_are_then_copied(tmp_path):
    async with cluster_with_volume() as world:
        saved = await save_in_outage(world, tmp_path, mode="rwx")
        async with named_mount(world, "b", mode="rwx"):
            with pytest.raises(InUse):
                await apply(world, saved, may_displace=True)
        assert await apply(world, saved, may_displace=True)
        files, copies = await final_state(world)
    assert (files[b"top/old"], dict(copies)) == (b"[old]", SAVED)


@pytest.mark.parametrize("mode", ["rw", "rwx"])
async def test_waiting_changes_do_not_fence_a_later_exclusive_mount_that_is_cut_off(tmp_path, mode):
    async with cluster_with_volume() as world:
        saved = await save_in_outage(world, tmp_path, mode=mode)
        async with surviving_mount(world, client="b", mode="rwx") as (fs, _):
            _, record = await fs.create(ROOT_INO, b"record", 0o644)
            await fs.fsync(record)
            world.network.isolate("b")
            await fs.write(record, 0, b"accepted")
            await trio.sleep(90)
            with pytest.raises(InUse, match="would fence"):
                await apply(world, saved)
            world.network.heal()
            await fs.fsync(record)
        files, _ = await final_state(world)
    assert files[b"record"] == b"accepted"
    assert saved.is_kept()


async def test_changes_from_before_a_rollback_stay_saved(tmp_path):
    async with cluster_with_volume() as world:
        saved = await save_in_outage(world, tmp_path)
        async with open_registry(world.connect("operator")) as volumes:
            await create_snapshot(volumes, "v", "before")
            await roll_back(volumes, "v", "before", force=True)
        before = await final_state(world)
        with pytest.raises(InvalidArgument, match="rolled back"):
            await apply(world, saved)
        assert await final_state(world) == before
    assert [each.id for each in find_saved(tmp_path)] == [saved.id]

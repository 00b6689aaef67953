"""Fixed schedules of lease holders, witnesses and leaders that random search rarely finds.

The holder of a write lease syncs by sending its changes, an *intent*, to a majority of the journal's
members, the *witnesses*. A witness stores intents in its *ring* file. It needs the leader's *permit*
for a period called a *generation*. To recover the intents, the leader *seals* the generation, so
that witnesses accept no more of them, and *replays* them into the journal.
`metadata/intents/README.md` has the rules.

`session.generation` is unrelated: it stays 1 unless the client has lost its session.
"""

import contextlib
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.codec import pack
from dfs.base.gc_epochs import gc_epoch_of
from dfs.base.ids import ROOT_INO
from dfs.client.registry import open_volume_by_name
from dfs.client.session.commit.write_lease import LINGER
from dfs.client.session.session import open_session
from dfs.cluster.map import METADATA
from dfs.errors import Busy, DfsError, DiskFull, Forbidden, FsError, InvalidArgument, UnknownMethod
from dfs.metadata.intents.ring import RING, IntentRing
from dfs.metadata.intents.witness import Witness
from dfs.metadata.leader.commit.generations import IntentGenerations
from dfs.metadata.leader.commit.replay import Intent, group_into_commits, missing_intents
from dfs.testing.clusters.whole_cluster import assume_fast_link, make_whole_cluster
from dfs.volume import entries, items
from dfs.volume.effects import PUT
from dfs.volume.validation import MAX_EFFECTS
from dfs.wire.methods import intent_rpc
from dfs.wire.methods.intent_rpc import PermitReply
from tests.support.protocol import vol

pytestmark = pytest.mark.full

KEY = items.xattr_key(ROOT_INO, b"user.count")  # Each `Stage.sync` stores its count here.
NO_EFFECTS = pack(())


class Stage:
    """A lease holder whose witnesses have permits, and a client for arbitrary requests."""

    def __init__(self, world, fs):
        self.world = world
        self.fs = fs
        self.session = fs.session
        self.volume = fs.session.volume
        self.count = 0  # of calls to `sync`
        self._leader = None
        self.anybody = world.network.endpoint("anybody")

    async def sync(self, **options):
        """Sync one more operation, and return whether the witnesses made it durable."""
        self.count += 1
        before = self.session.statistics()["intents"]
        value = items.encode_xattr(b"%d" % self.count)
        await self.session.transact(lambda txn: txn.put(KEY, value), **options)
        await self.session.sync()
        return self.session.statistics()["intents"] > before

    async def warm(self):
        """Sync for long enough that the session gets the lease and its witnesses get permits."""
        for _ in range(20):
            await self.sync()
            await trio.sleep(0.1)
        await trio.sleep(1)

    def node(self, number):
        return self.world.machines[number - 1].services[METADATA]

    @property
    def leader(self):
        """The leader, as last known to the lease holder."""
        known = self.session.statistics()["owner"]
        if known:
            self._leader = known
        return self._leader

    @property
    def follower(self):
        """The next of the three nodes after the leader."""
        return self.leader % 3 + 1

    @property
    def core(self):
        """The leader's state of the volume. Its `seq` is the number of the last journal entry."""
        return self.node(self.leader).homes.find(self.volume).term.core

    @property
    def journaled(self):
        """The number of the holder's last operation that is in the journal."""
        return self.core.sessions[self.session.sid].no

    async def ask(self, number, request):
        """Send a request about the volume to node `number`, and return the reply's fields."""
        address = self.world.map.address(METADATA, number)
        args = (self.volume, *request.args)
        fields, _data = await self.anybody.call(address, request.method, args, timeout=5)
        return fields

    async def open_log(self, number, epoch):
        """Make witness `number` get a permit for the write lease of this epoch."""
        fields = await self.ask(number, vol.request(intent_rpc.OPEN, epoch=epoch))
        return PermitReply(*fields)

    async def log_first_operation(self, number, generation, effects):
        request = vol.request(
            intent_rpc.LOG,
            node=number,
            generation=generation,
            after=0,
            upto=1,
            journaled=0,
            effects=effects,
        )
        await self.ask(number, request)

    async def seal(self, number, generation):
        await self.ask(number, vol.request(intent_rpc.SEAL, generation=generation))

    def act_as_user(self, *, may_write):
        """Send further requests as a user who has a grant for this volume only."""
        self.anybody.grants = Grants(b"key", volumes={self.volume: ("v", may_write)})

    async def seen(self):
        """The count that a new session reads."""
        async with open_session(self.world.connect("reader"), self.volume, mode="ro") as session:
            return int(items.decode_xattr(await session.read(lambda txn: txn.get(KEY))))


@contextlib.asynccontextmanager
async def stage(*, warm=True):
    """A `Stage` on three simulated nodes. The holder crashes at the end of the block."""
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        with trio.CancelScope() as crash:
            async with world.filesystem(world.connect("holder"), "v") as fs:
                made = Stage(world, fs)
                if warm:
                    await made.warm()
                yield made
                crash.cancel()
                await trio.lowlevel.checkpoint()


async def test_many_syncs_make_one_entry():
    async with stage() as s:
        seq = s.core.seq
        assert all([await s.sync() for _ in range(20)])
        assert s.core.seq == seq
        await trio.sleep(0.6)  # The journal gets synced changes within half a second.
        assert s.core.seq == seq + 1
        await trio.sleep(4)
        assert [node.witness.statistics()["bytes"] for node in s.world.nodes(METADATA)] == [0] * 3
        assert s.core.seq == seq + 1
        assert await s.sync()  # nothing was sealed for that


async def test_witnesses_do_not_delay_unsynced_changes():
    async with stage() as s:
        seq = s.core.seq
        await s.sync()
        await s.session.transact(lambda txn: txn.delete(KEY))
        await trio.sleep(0.08)
        assert s.core.seq == seq + 1


async def test_a_stream_of_syncs_rarely_wakes_the_commit_task_and_delays_no_later_change():
    class Steps(trio.abc.Instrument):
        count = 0

        def before_task_step(self, task):
            if task.name.endswith("Committer.run"):
                self.count += 1

    async with stage() as s:
        seq, began = s.core.seq, trio.current_time()
        steps = Steps()
        trio.lowlevel.add_instrument(steps)
        periods = 6
        syncs = 0
        while trio.current_time() < began + periods * LINGER:
            assert await s.sync()
            syncs += 1
        assert steps.count <= 1 + periods < syncs / 4
        await s.session.transact(lambda txn: txn.delete(KEY))
        await trio.sleep(0.08)
        assert s.core.seq == seq + 1


async def test_a_started_sync_that_witnesses_reject_goes_to_the_journal_at_once(monkeypatch):
    def reject(*_arguments):
        raise Busy("the intent log is full")

    async with stage() as s:
        monkeypatch.setattr(IntentRing, "append", reject)
        await s.session.transact(lambda txn: txn.delete(KEY))
        assert not s.session.is_syncing()
        s.session.start_sync()
        assert s.session.is_syncing()
        await s.session.transact(lambda txn: txn.delete(KEY))
        assert not s.session.is_syncing()
        await trio.sleep(0.8 * LINGER)
        assert not s.session.volatile_operations


async def test_a_partitioned_holder_is_replayed_and_keeps_its_session():
    async with stage() as s:
        before = s.journaled
        assert await s.sync()
        s.world.network.isolate("holder")
        await trio.sleep(4)
        assert s.journaled == before + 1
        s.world.network.heal()
        await s.warm()
        assert await s.sync()
        assert s.session.generation == 1
        assert await s.seen() == s.count


async def test_a_lost_session_reports_no_loss_of_synced_data():
    async with stage() as s:
        reported = []
        s.session.on_fenced(lambda _held, inos: reported.append(inos))
        assert await s.sync()
        s.world.network.isolate("holder")
        await s.ask(s.leader, vol.close(s.session.sid))
        s.session._state.lose("it has heard so before it heard of the replay")
        assert reported == [set()]
        assert await s.seen() == s.count


@pytest.mark.parametrize("number", [1, 2, 3])
async def test_a_hung_node_causes_a_short_delay_even_if_it_is_the_leader(number):
    async with stage() as s:
        s.world.network.isolate(f"m{number}")
        began = trio.current_time()
        assert all([await s.sync() for _ in range(10)])
        assert trio.current_time() - began < 0.1


async def test_distant_witnesses_get_a_longer_timeout():
    async with stage() as s:
        s.world.network.delay = (0.04, 0.05)
        witnessed = [await s.sync() for _ in range(12)]
        assert witnessed[-5:] == [True] * 5


async def test_a_restarted_witness_accepts_nothing_until_the_leader_permits_it():
    async with stage() as s:
        number = s.follower
        epoch = s.core.epoch
        permit = await s.open_log(number, epoch)
        await s.ask(s.leader, vol.close(s.session.sid))
        machine = s.world.machines[number - 1]
        machine.crash()
        await machine.start()
        with pytest.raises(Busy, match="not open"):
            await s.log_first_operation(number, permit.generation, NO_EFFECTS)
        with pytest.raises(Busy, match="has no write lease"):
            await s.open_log(number, epoch)


async def test_a_permit_that_a_seal_has_overtaken_is_void(monkeypatch):
    async with stage() as s:
        volumes, permit = s.node(1).homes, s.node(1).homes.permit

        async def late(*args):
            answer = await permit(*args)
            await s.seal(1, answer.generation)
            return answer

        monkeypatch.setattr(volumes, "permit", late)
        with pytest.raises(Busy, match="being replayed"):
            await s.open_log(1, s.core.epoch)


async def test_a_deposed_leader_gives_no_permit():
    async with stage() as s:
        old = s.leader
        epoch = s.core.epoch
        new = s.follower
        s.world.network.isolate("holder")
        for other in {1, 2, 3} - {old}:
            s.world.network.partition([[f"m{old}"], [f"m{other}"]])
        await s.ask(new, vol.close(s.session.sid))
        with pytest.raises(DfsError, match=r"majority|no answer|owner"):
            await s.open_log(old, epoch)


def test_a_generation_begins_after_an_entry_of_this_leader_and_never_twice():
    epoch = 3
    other_epoch = 4
    leases = SimpleNamespace(writers={7: epoch, 8: other_epoch})  # by session ID
    core = SimpleNamespace(leases=leases, seq=10, control_pending=False)
    generations = IntentGenerations()
    generations.inherit(core)
    with pytest.raises(Busy, match="not committed an entry yet"):
        generations.permit(core, epoch)
    core.seq = 11
    assert generations.permit(core, epoch) == 11
    with pytest.raises(Busy, match="not committed an entry yet"):
        generations.permit(core, other_epoch)  # Another holder needs another generation.
    core.seq = 12
    assert generations.permit(core, epoch) == 11
    assert generations.permit(core, other_epoch) == 12
    assert generations.seal(core) == 12
    core.seq = 13
    with pytest.raises(Busy, match="about to change"):
        generations.permit(core, epoch)
    generations.end(done=True)
    core.control_pending = True
    with pytest.raises(Busy, match="about to change"):
        generations.permit(core, epoch)
    core.control_pending = False
    assert generations.permit(core, epoch) == 13
    generations.seal(core)
    generations.end(done=False)
    with pytest.raises(Busy, match="not committed an entry yet"):
        generations.permit(core, epoch)


async def test_beside_a_member_that_would_not_replay_syncs_go_through_the_journal(monkeypatch):
    seal = Witness._seal

    def of_an_old_version(self, *args):
        if self._number == 2:
            raise UnknownMethod("the server knows no such method")
        return seal(self, *args)

    monkeypatch.setattr(Witness, "_seal", of_an_old_version)
    async with stage() as s:
        assert not await s.sync()
        with pytest.raises(Busy, match="version that cannot replay"):
            await s.open_log(1, s.core.epoch)
        s.world.machines[2].crash()  # node 3
        await s.ask(1, vol.close(s.session.sid))  # Node 2 counts as sealed.
        assert await s.seen() == s.count


async def test_chunks_that_the_leader_would_refuse_are_not_logged_at_witnesses():
    """`oldest` dates the oldest chunk of a change. The leader refuses chunks that GC may remove."""
    async with stage() as s:
        assert await s.sync(oldest=s.world.clock.elapsed_ns())
        for number in (1, 2, 3):
            await s.ask(s.leader, vol.mark(cycle=number))
        await s.warm()
        assert await s.sync(oldest=gc_epoch_of(2))
        await s.session.transact(lambda txn: txn.delete(KEY), oldest=gc_epoch_of(2))
        s.session._state.note_gc_cycle(4)
        assert not await s.sync()
        assert await s.sync()


async def test_no_sync_succeeds_after_a_change_that_the_leader_would_refuse():
    async with stage() as s:
        await s.session.transact(lambda txn: txn.put(items.xattr_key(ROOT_INO, b"x"), b"junk"))
        with pytest.raises(FsError, match="session was lost"):
            await s.sync()


async def test_a_delayed_batch_stays_within_the_size_limit_of_the_leader():
    def remove(first, txn):
        for ino in range(first, first + 100):
            group = items.group(ino, items.EXTENT)
            txn.delete_range(group, items.group_end(group))
            txn.delete(items.inode_key(ino))

    async with stage() as s:
        assert await s.sync()
        assume_fast_link(s.session)  # The link is so fast that it limits no batch.
        for first in range(1000, 1000 + MAX_EFFECTS // 2 + 100, 100):
            assert s.session.transact_nowait(partial(remove, first))
        await s.session.commit_pending()
        assert s.session.generation == 1


async def test_a_permit_carries_the_gc_cycle():
    async with stage() as s:
        s.world.network.isolate("holder")
        await s.ask(s.leader, vol.mark(cycle=9))
        permit = await s.open_log(1, s.core.epoch)
        assert permit.cycle == 9


async def test_a_restore_point_includes_the_intents_at_witnesses():
    async with stage() as s:
        before = s.journaled
        assert await s.sync()
        s.world.network.isolate("holder")
        await s.ask(s.leader, vol.mark(cycle=entries.SAME))
        assert s.journaled == before + 1


async def test_users_log_only_what_they_may_commit():
    async with stage() as s:
        permit = await s.open_log(1, s.core.epoch)
        quota = pack([(PUT, items.QUOTA_KEY, items.encode_quota(size=0, inodes=0))])
        s.act_as_user(may_write=True)
        with pytest.raises(InvalidArgument, match="only operators can set"):
            await s.log_first_operation(1, permit.generation, quota)
        with pytest.raises(Forbidden):
            await s.seal(1, permit.generation)
        s.act_as_user(may_write=False)
        with pytest.raises(Forbidden, match="read-only grant"):
            await s.log_first_operation(1, permit.generation, NO_EFFECTS)


async def test_nodes_with_little_free_space_create_no_ring():
    async with stage(warm=False) as s:
        for machine in s.world.machines:
            machine.disks[METADATA].capacity = 2 << 20
        await s.warm()
        assert not await s.sync()
        with pytest.raises(DiskFull, match="too few"):
            await s.open_log(1, s.core.epoch)
        assert not any(machine.disks[METADATA].exists(RING) for machine in s.world.machines)


async def test_intents_of_a_deleted_volume_are_discarded():
    async with stage() as s:
        assert await s.sync()
        assert (await open_volume_by_name(s.world.connect("other"), "v")).volume_id == s.volume
        await s.ask(s.leader, vol.delete(force=True, by="test"))
        for node in s.world.nodes(METADATA):
            node.journals.forget(s.volume)
        await trio.sleep(3)
        assert [node.witness.statistics()["bytes"] for node in s.world.nodes(METADATA)] == [0] * 3


def effects_of(number):
    return ((PUT, KEY, items.encode_xattr(b"%d" % number)),)


def intent(after, upto, epoch=1):
    return Intent(epoch, generation=5, after=after, upto=upto, effects=pack(effects_of(upto)))


def test_a_replay_applies_the_intents_that_follow_the_journal_without_a_gap():
    found = [
        intent(after=9, upto=10),
        intent(after=2, upto=5),
        intent(after=5, upto=8),
        intent(after=1, upto=2),
        intent(after=8, upto=9, epoch=2),
    ]
    missing = missing_intents([*found, *found], epoch=1, have=3, system=False)
    assert [each.upto for each, _effects in missing] == [5, 8]


@pytest.mark.parametrize("bad", [b"\xc1", pack(5), pack([(PUT, b"no key", b"")])])
def test_a_replay_omits_intents_that_no_leader_would_accept(bad, caplog):
    def replayed(*found):
        """The commits of a replay, each as (number of its last operation, effects)."""
        return list(group_into_commits(missing_intents(found, epoch=1, have=0, system=False)))

    refused = intent(after=1, upto=3)._replace(effects=bad)
    commits = replayed(intent(after=0, upto=1), refused, intent(after=3, upto=4))
    assert commits == [(1, effects_of(1))]
    assert "up to operation 3 is not replayed" in caplog.text
    commits = replayed(intent(after=0, upto=2), refused, intent(after=2, upto=4))
    assert commits == [(4, effects_of(2) + effects_of(4))]


async def test_no_generation_is_named_after_an_entry_before_the_last_change_of_members():
    """A new member that lags behind that change would conclude that the volume has moved away."""
    async with stage() as s:
        replica = s.node(s.leader).homes.find(s.volume)
        for _ in range(3):  # Only the first change follows a seal.
            await trio.sleep(0.2)
            assert await replica.configure(replica.journal.members, confirm=True)
            configured = s.core.seq
        await s.warm()
        permit = await s.open_log(s.leader, s.core.epoch)
        assert permit.generation >= configured

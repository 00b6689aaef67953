"""A backup yields to the programs of other processes, but only if that helps them."""

from contextlib import asynccontextmanager, nullcontext
from random import Random

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.auth.user_status import status_for
from dfs.base.ids import ROOT_INO
from dfs.client.backup import yielding
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.cluster.map import CHUNK
from dfs.rpc.peers import peers_of
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.client.backup.streams import chunks_of, send

pytestmark = pytest.mark.full
SIZE = 256 << 10  # bytes of a chunk, and of a turn; small ones cost little CPU time
FILES = 40
RATE = 250_000


class BackupScene:
    """A volume, and a program that reads one chunk again and again, or writes new ones."""

    def __init__(self, world):
        self.world = world
        self.random = Random(2)
        self.program = chunks_of(world.connect("program"), {"salt": bytes(16)})

    async def fill(self):
        random = Random(1)
        await self.world.create_volume("v")
        async with self.world.filesystem(self.world.connect("writer"), "v") as fs:
            for number in range(FILES):
                _, handle = await fs.create(ROOT_INO, b"%d" % number, 0o644)
                await fs.write(handle, 0, random.randbytes(SIZE))
                await fs.fsync(handle)
                await fs.release(handle)
        self.chunk_id = await self.program.put(random.randbytes(SIZE), durable=True)

    async def read(self, pause):
        while True:
            await self.program.read(self.chunk_id, 0, SIZE)
            await trio.sleep(pause)

    async def write(self, pause):
        while True:
            await self.program.put(self.random.randbytes(SIZE), durable=True)
            await trio.sleep(pause)

    async def share_of_backup(self, pause=0, *, writes=False):
        """Send the volume beside the program, and return the share of the link that this took."""
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(self.write if writes else self.read, pause)
            await send(self.world, "v")
            nursery.cancel_scope.cancel()
        return FILES * SIZE / RATE / (trio.current_time() - began)


@asynccontextmanager
async def scene(*links, seed=1):
    async with make_whole_cluster(Random(seed)) as world:
        found = BackupScene(world)
        await found.fill()
        for names in links:
            world.network.add_link(RATE, names)
        yield found


@pytest.fixture(autouse=True)
def small_turns(monkeypatch):
    monkeypatch.setattr(yielding, "TURN_BYTES", SIZE)


@pytest.mark.parametrize("silent_server", [False, True])
async def test_a_backup_leaves_most_of_a_shared_link_to_a_program(silent_server):
    async with scene(["sender", "program"]) as s:
        if silent_server:
            _, chunkserver = s.world.machines[0].names()
            s.world.network.isolate(chunkserver)
        assert 0.07 < await s.share_of_backup() < 0.25


async def test_the_backup_of_a_restricted_user_yields_too(monkeypatch):
    def for_a_user(_grants, status):
        return status_for(Grants(b"key"), status)

    monkeypatch.setattr("dfs.chunkserver.service.status_for", for_a_user)
    async with scene(["sender", "program"]) as s:
        assert 0.07 < await s.share_of_backup() < 0.25


async def test_a_backup_leaves_most_of_the_disks_to_a_writer():
    async with scene() as s:
        for machine in s.world.machines:
            machine.disks[CHUNK].rate = RATE / len(s.world.machines)
        assert 0.04 < await s.share_of_backup(writes=True) < 0.25


async def test_a_backup_fills_the_link_of_an_idle_program():
    async with scene(["sender", "program"]) as s:
        assert await s.share_of_backup(pause=1000) > 0.93


@pytest.mark.parametrize("writes", [False, True])
async def test_a_backup_hardly_pauses_for_a_program_on_another_link(writes, monkeypatch):
    # The result depends on the seeds, whose random numbers the sender's reports would shift.
    monkeypatch.setattr("dfs.client.backup.source.reported", lambda *_: nullcontext())
    shares = []
    for seed in (1, 2):  # In so short a backup, one more trial costs several percent.
        async with scene(["sender"], ["program"], seed=seed) as s:
            shares.append(await s.share_of_backup(writes=writes))
    assert sum(shares) / len(shares) > 0.8


async def test_a_backup_shares_the_link_if_servers_do_not_count(monkeypatch):
    def of_release_05(_grants, status):
        return {key: value for key, value in status.items() if key != "program_bytes"}

    monkeypatch.setattr("dfs.chunkserver.service.status_for", of_release_05)
    async with scene(["sender", "program"]) as s:
        assert await s.share_of_backup() > 0.4


async def test_a_whole_chunk_measures_its_server_by_its_true_size():
    async with scene(["program"]) as s:
        await s.program.read_encoded(s.chunk_id)
        speeds = scheduler_of(s.program.rpc, s.program.clock).speeds
        servers = peers_of(s.program.rpc, s.program.clock).chunk
        (node,) = (node for node, server in servers.items() if server.last_served)
        assert speeds.expected(node, SIZE) == pytest.approx(SIZE / RATE, rel=0.1)


async def test_a_pause_holds_only_background_reads_and_is_no_standstill():
    async with scene(["program"]) as s, trio.open_nursery() as nursery:
        lane = scheduler_of(s.program.rpc, s.program.clock).down
        standstills = []

        async def wait_for_admission():
            with transferring(Urgency.BACKGROUND), await lane.admit(SIZE) as transfer:
                standstills.append(transfer.standstill)

        async with lane.pausing_background():
            nursery.start_soon(wait_for_admission)
            await s.program.read(s.chunk_id, 0, SIZE)
            await trio.sleep(30)
            assert not standstills
    assert standstills == [0]

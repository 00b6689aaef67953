"""Erasure-coded chunks under power loss, lost disks and hosts, bit rot, moves and deletion.

F1  An acknowledged stripe has k intact fragments after a power failure and the loss of any host.
F2  After a fault, each fragment is intact on its server and nowhere else. A fault may take m
servers. F3  When a transition may end, the new servers hold their fragments durably. F4  A
transition ends, despite aborted writes, wrong parity and a dead old server. F5  A rebuilt fragment
has the newest stamp of its siblings. F6  A fragment that the collector has deleted does not return.
F7  Without a fault, no fragment is read; and a fragment that exists is moved without a rebuild. F8
A read returns the correct bytes, with any m servers down.
"""

from collections.abc import Collection
from contextlib import nullcontext, suppress
from typing import Any
from unittest.mock import patch

import trio

from dfs.base.ids import Scheme, stored_ids
from dfs.chunks import format as chunks
from dfs.chunks import fragments
from dfs.chunkserver.replication import rebuild
from dfs.chunkserver.replication.peers import FetchedChunk
from dfs.chunkserver.replication.rebuild import FragmentRebuilder, StripeSurvey
from dfs.chunkserver.replication.stripe_catchup import StripePass
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.store import PreparedChunk
from dfs.client.chunks.stripe_quorum import StripeQuorum
from dfs.errors import DfsError
from dfs.testing.chunks.stripe_cluster import StripeCluster, stripe_cluster
from dfs.testing.clusters.chunk_cluster import SALT
from dfs.testing.simulator.network import SimEndpoint
from dfs.testing.simulator.seeded import run_seeded

NAME = "stripes"
MUTANTS = {
    "copy-only": "a fragment that no server has is not rebuilt",
    "rebuild-only": "a fragment that moves is rebuilt although its old server has it",
    "old-stamp": "a rebuilt fragment does not get the newest stamp of its siblings",
    "new-stamp": "a rebuilt fragment counts as newly written",
    "retry-parity": "a stripe with wrong parity is read again in every pass",
    "unsynced": "a partition is complete before its fragments are durable",
    "await-aborted": "a transition waits for stripes that have fewer than k fragments",
    "quorum-of-k": "a write is acknowledged with k fragments",
    "quorum-of-servers": "a write is acknowledged with k+1 fragments, whatever their hosts",
    "put-unsynced": "the client does not ask the servers to sync its fragments",
}
# Scheme, servers and servers per host. Each layout can spare one server.
LAYOUTS = ((Scheme(2, 2), 5, 1), (Scheme(4, 2), 8, 2), (Scheme(2, 1), 6, 2))
BUSY = 12.0  # virtual seconds of writing under faults

_obtain, _survey = FragmentRebuilder.obtain, StripePass._survey
_request = SimEndpoint.request


async def _nothing(*_: Any) -> None:
    pass


async def _rebuild_only(self: Any, chunk_id: bytes, stripe: StripeSurvey) -> FetchedChunk:
    stripe.holders.pop(chunk_id[-1], None)
    return await _obtain(self, chunk_id, stripe)


async def _old_stamp(self: Any, chunk_id: bytes, stripe: StripeSurvey) -> FetchedChunk:
    stripe.stamp = 0  # only the k siblings that are read raise it again
    return await _obtain(self, chunk_id, stripe)


async def _new_stamp(self: Any, partition: int, ids: range) -> Any:
    stripes, silent = await _survey(self, partition, ids)
    for stripe in stripes.values():
        stripe.stamp = self._worker._env.clock.time_ns()
    return stripes, silent


def _put_unsynced(self: Any, to: str, method: str, args: Any = (), *rest: Any, **more: Any) -> None:
    if method == "chunk.put" and self.name == "client":
        args = (args[0], False, *args[2:])
    _request(self, to, method, args, *rest, **more)


_PATCHES: dict[str, tuple[Any, str, Any]] = {
    "copy-only": (FragmentRebuilder, "_rebuild", _nothing),
    "rebuild-only": (FragmentRebuilder, "obtain", _rebuild_only),
    "old-stamp": (FragmentRebuilder, "obtain", _old_stamp),
    "new-stamp": (StripePass, "_survey", _new_stamp),
    "retry-parity": (rebuild, "MAX_INCONSISTENT", 0),
    "unsynced": (StripePass, "_make_durable", _nothing),
    "await-aborted": (StripePass, "_could_supply", lambda self, *_: set(self._fenced)),
    "quorum-of-k": (StripeQuorum, "is_met", lambda self, held: len(held) >= self.scheme.k),
    "quorum-of-servers": (StripeQuorum, "is_met", lambda self, held: len(held) > self.scheme.k),
    "put-unsynced": (SimEndpoint, "request", _put_unsynced),
}


class _StripeScenario:
    def __init__(self, cluster: StripeCluster, client: ChunkClient) -> None:
        self.cluster = cluster
        self.client = client
        self.random = cluster.random
        self.scheme = cluster.scheme
        self.servers = sorted(cluster.disks)
        self.acked: dict[bytes, bytes] = {}  # stripe -> data
        self.violations: list[str] = []

    async def play(self) -> None:
        """Go through the faults in random order, until one causes a violation."""
        faults = [self.lose_disks, self.rot, self.collect, self.drain, self.mark_out, self.idle]
        self.random.shuffle(faults)
        for fault in self.write_and_lose_a_host, *faults:
            await fault()
            self.expect_none("F2: misplaced", await self.cluster.misplaced(self.acked))
            if self.violations:
                return

    def expect_none(self, problem: str, ids: Collection[bytes]) -> None:
        self.violations += [f"{problem}: {i.hex()[:16]}/{i[-1]}" for i in ids]

    def live_fragments(self) -> list[bytes]:
        return [i for stripe_id in self.acked for i in stored_ids(stripe_id)]

    # --------------------------------------------------------------------------------- workload

    async def write(self) -> None:
        data = self.random.randbytes(self.random.choice((1, 3000, 3000, 140_000)) + 8)
        _, encoded = chunks.encode(data, SALT, paged=self.random.random() < 0.5)
        stripe_id, _ = fragments.split(encoded, self.scheme)
        with suppress(DfsError):  # it leaves an aborted write
            await self.client.put_prepared(PreparedChunk(stripe_id, encoded, ()), durable=True)
            self.acked[stripe_id] = data

    async def write_under_faults(self) -> None:
        cluster = self.cluster
        random = self.random
        end = trio.current_time() + BUSY
        async with trio.open_nursery() as writes:
            while trio.current_time() < end:
                await cluster.start_missing()
                cluster.network.heal()
                if random.random() < 0.5:
                    cut = [f"n{number}" for number in random.sample(self.servers, 2)]
                    cluster.network.block("client", cut[0])
                    cluster.network.block(*cut)
                for _ in range(4):
                    writes.start_soon(self.write)
                await trio.sleep(random.random() * 0.004)
                for number in random.sample(self.servers, random.randrange(3)):
                    cluster.crash(number)
                await trio.sleep(random.random() * 4)
            writes.cancel_scope.cancel()
        cluster.network.heal()

    async def plant_bad_stripes(self) -> None:
        k = self.scheme.k
        width = self.scheme.width
        for _ in range(3):
            await self.cluster.plant(self.random.sample(range(width), k - 1))
            await self.cluster.plant(self.random.sample(range(width), k), wrong_parity=True)

    # ----------------------------------------------------------------------------------- faults

    async def power_failure(self) -> None:
        """Restart the running servers. They repair nothing during the next half second."""
        for number in sorted(self.cluster.nodes):
            self.cluster.crash(number)
            await self.cluster.start(number)

    async def write_and_lose_a_host(self) -> None:
        cluster = self.cluster
        for _ in range(5):
            await self.write()
        await self.write_under_faults()
        await cluster.start_missing()
        await self.power_failure()
        host = cluster.map.host_of(self.random.choice(self.servers))
        await cluster.replace_disks(n for n in self.servers if cluster.map.host_of(n) == host)
        for stripe_id in self.acked:
            if sum([bool(await cluster.holders(i)) for i in stored_ids(stripe_id)]) < self.scheme.k:
                self.expect_none(f"F1: lost with {host}", [stripe_id])
        await self.plant_bad_stripes()
        await cluster.catch_up()

    async def lose_disks(self) -> None:
        cluster = self.cluster
        random = self.random
        for stripe_id in self.acked:
            chunk_id = random.choice(stored_ids(stripe_id))
            await cluster.call(cluster.home(chunk_id), "chunk.touch", (chunk_id,), 0)
        victims = random.sample(self.servers, random.randint(1, self.scheme.m))
        for number in victims:
            cluster.crash(number)
        lost = [i for i in self.live_fragments() if cluster.home(i) in victims]
        newest = {i: max(map(cluster.stamp, stored_ids(i))) for i in lost}
        for stripe_id, data in self.acked.items():
            for offset in 0, len(data) - 1:  # A short read takes other paths than a long one.
                found = await self.client.read(stripe_id, offset, len(data) - offset)
                if bytes(found) != data[offset:]:
                    self.expect_none("F8: wrong bytes", [stripe_id])
        await cluster.replace_disks(victims)
        cluster.nodes[victims[0]].catch_up.wake()
        await trio.sleep(random.random() * 0.03)
        cluster.crash(victims[0])  # in the middle of its rebuild
        await cluster.start_missing()
        await trio.sleep(30)
        self.expect_none("F5: old stamp", [i for i in lost if cluster.stamp(i) < newest[i]])

    async def rot(self) -> None:
        cluster = self.cluster
        random = self.random
        for stripe_id in self.acked:
            for chunk_id in random.sample(stored_ids(stripe_id), random.randint(0, self.scheme.m)):
                cluster.flip(cluster.home(chunk_id), chunk_id)
        for node in cluster.nodes.values():
            await node.scrub.run_once()
        await trio.sleep(90)

    async def collect(self) -> None:
        """Delete a stripe so slowly that the servers could rebuild its first fragment."""
        cluster = self.cluster
        stripe_id = self.random.choice(list(self.acked))
        del self.acked[stripe_id]
        ids = stored_ids(stripe_id)
        before = cluster.clock.time_ns()
        self.random.shuffle(ids)
        for chunk_id in ids:
            await cluster.call(cluster.home(chunk_id), "chunk.delete", (chunk_id,), before)
            await cluster.nodes[cluster.home(chunk_id)].catch_up.run_once()
        self.expect_none("F6: came back", [i for i in ids if cluster.stamp(i)])

    async def idle(self) -> None:
        await self.cluster.catch_up()
        before = self.cluster.served_bytes()
        await self.cluster.catch_up()
        if read := self.cluster.served_bytes() - before:
            self.violations.append(f"F7: an idle cluster has read {read} bytes")

    async def drain(self) -> None:
        """Empty a server in peace, and fill it again under writes and faults."""
        cluster = self.cluster
        number = self.random.choice(self.servers)
        await cluster.catch_up()  # completes the aborted writes that have k fragments
        before = cluster.rebuilt()
        cluster.reweigh(number, 0.0)
        await trio.sleep(1)
        if rebuilt := cluster.rebuilt() - before:
            self.violations.append(f"F7: a move has rebuilt {rebuilt} fragments")
        await self.finish_transition(self.live_fragments())
        earlier = self.live_fragments()
        cluster.reweigh(number, 1.0)
        await self.write_under_faults()
        await cluster.start_missing()
        await self.finish_transition(earlier)

    async def mark_out(self) -> None:
        """Replace a dead server's fragments, and give them back when it returns."""
        cluster = self.cluster
        number = self.random.choice(self.servers)
        cluster.crash(number)
        for out in (number,), ():
            cluster.publish(cluster.map.begin(cluster.map.nodes, out=((), out), bend=False))
            await self.finish_transition(self.live_fragments())
            await self.write()
            await cluster.start_missing()
        await trio.sleep(1)

    async def finish_transition(self, expected: list[bytes]) -> None:
        cluster = self.cluster
        for pause in (0.01, 0.03, 0.1, 1, 5, 10, 20, 40, 80):
            await trio.sleep(pause)
            if not (blockers := cluster.blockers()):
                break
        else:
            self.violations.append(f"F4: {blockers[0]}")
        await self.power_failure()
        absent = [i for i in expected if cluster.home(i) not in await cluster.holders(i)]
        self.expect_none("F3: complete without", absent)
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(30)


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    if mutant is not None and mutant not in MUTANTS:
        raise ValueError(f"unknown mutant {mutant!r}; known: {', '.join(MUTANTS)}")
    scheme, count, per_host = LAYOUTS[seed % len(LAYOUTS)]
    violations: list[str] = []

    async def main() -> None:
        async with stripe_cluster(scheme, count, per_host=per_host, seed=seed) as cluster:
            client = cluster.client()
            await cluster.nursery.start(client.run)
            scenario = _StripeScenario(cluster, client)
            await scenario.play()
            violations.extend(scenario.violations)

    with patch.object(*_PATCHES[mutant]) if mutant else nullcontext():
        run_seeded(main, seed=seed)
    return violations

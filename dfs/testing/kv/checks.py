"""The invariants of the KV simulation, checked during a schedule and at its end.

Each check raises `KvViolation`, whose text begins with the name of the invariant:

    copies      An acknowledged write is durable on W nodes of each replica set; PW are replicas.
    fresh       Every possible read quorum has each acknowledged write.
    dead        Nothing that was purged returns.
    digests     Equal replicas have equal digests, which match a recomputation.
    canonical   Equal entries have equal bytes.
    actors      A version vector has no more actors than its partition ever had replicas.
    merge       The order in which replicas merge does not matter.
    liveness    At the end, every quorum read succeeds.

For `copies`, a level that counts by zones needs its copies in those zones. Copies that were moved
by a membership change which the coordinator has not seen count too. `fresh` covers the read quorums
of the last three maps. `actors` allows one more actor for each guest and each node that lost data.

A *row* is the key of a KV entry in a node's store, and `row[1:3]` is its partition. `oracle`
defines dots and actors. A *lone* write is accepted by a node that reaches no replica, and that node
writes as a *guest* actor. `world.committed` is the epoch of the newest map.
"""

from dfs.cluster.map import METADATA
from dfs.metadata import digests
from dfs.metadata.digests import REGISTERS, recompute
from dfs.metadata.kv import versions
from dfs.metadata.kv.quorum import majority
from dfs.metadata.sync.antientropy import members
from dfs.testing.kv.clients import KvSimOperation, KvWorld
from dfs.testing.kv.network import LIMIT
from dfs.testing.kv.oracle import Dot, KvViolation
from dfs.testing.kv.protocols import KvProcess


def check_copies(world: KvWorld, process: KvProcess, operation: KvSimOperation) -> None:
    """Check that an acknowledged write is durable on enough nodes of each replica set."""
    write = operation.write
    if write is None or write.counted:
        return
    write.counted = True
    history = world.oracle.history(operation.row)
    for members_, total, replicas in operation.quotas(process.map, process.number):
        # A resent write may have several dots, and one with enough copies suffices. `best` is that
        # dot's (copies on replicas, copies elsewhere).
        best = (-1, -1)
        for name in sorted(write.dots):
            dot = history.dots[name]
            held = sum(
                n in dot.replicas or n in dot.lost or _left(world, process, operation.row, dot, n)
                for n in members_
            )
            hinted = len((dot.hints | dot.replicas | dot.lost | set(dot.left)) - set(members_))
            if total > 1:  # Only a lone write counts a row on another node.
                hinted = len(dot.hints - set(members_))
            best = max(best, (held, hinted))
        if best[0] < replicas or best[0] + best[1] < total:
            raise KvViolation(
                f"copies: write {write.number} was acknowledged with {best} copies on replicas "
                f"{members_} and as hints, {total} and {replicas} on replicas are needed"
            )


def _left(world: KvWorld, process: KvProcess, row: bytes, dot: Dot, number: int) -> bool:
    """Whether a node discarded its copy because of a map that this coordinator lacks.

    A coordinator with an old map cannot tell that a node which acknowledged is no longer a replica.
    That is safe: the transition has copied the write to quorums of the new replicas, where
    `check_quorums` looks for it.
    """
    epoch = dot.left.get(number)
    if epoch is None:
        return False
    partition = int.from_bytes(row[1:3], "big")
    return world.chain.at(epoch).last_change(METADATA, partition) > process.map.epoch


def check_quorums(world: KvWorld, row: bytes) -> None:
    """Check that no possible read quorum, of any recent epoch, misses a known write.

    This is stronger than waiting for a read that actually misses one.
    """
    partition = int.from_bytes(row[1:3], "big")
    for epoch in range(world.committed, max(0, world.committed - 3), -1):
        m = world.chain.at(epoch)
        replicas = m.read_replicas(METADATA, partition)
        able = [n for n in replicas if _serves(world, n, epoch, partition)]
        missed = world.oracle.missed(row, able, majority(len(replicas)))
        if missed:
            raise KvViolation(
                f"fresh: {row!r}: quorums of {able} of epoch {epoch} (newest "
                f"{world.committed}) do not know writes {missed:b}"
            )
        if epoch != world.committed:
            continue
        for n in able:
            data = world.nodes[n].store.get(row)
            if data and (back := world.oracle.risen(row, data)):
                raise KvViolation(f"dead: {row!r} is back at node {n}: writes {back:b}")


def _serves(world: KvWorld, number: int, epoch: int, partition: int) -> bool:
    """Whether a node would answer a read of that epoch, once it runs and is reached."""
    node = world.nodes.get(number)
    if node is None or node.restored:
        return False
    process = node.process
    if process is None:
        node_map = node.saved_map
        waits = world.classes.pull_first(node.store)
        stale = epoch < node_map.last_change(METADATA, partition)
    else:
        node_map = process.map
        waits = process.pull_first
        last_change = node_map.last_change(METADATA, partition)
        stale = process.registers.rule_stale(epoch, last_change)
    if stale or waits.waiting(partition):
        return False
    if node_map.epoch >= epoch or world.chain.at(epoch).last_change(METADATA, partition) <= (
        node_map.epoch
    ):
        return True
    # The node fetches the map first, and may then have to pull.
    stays_member = epoch == node_map.epoch + 1 and number in members(node_map, partition)
    return stays_member or not digests.rows_of(node.store, REGISTERS, partition)[0]


def differing(world: KvWorld) -> str:
    """Describe why the replicas have not converged; return "" if they have."""
    m = world.chain.at(world.committed)
    for row in world.rows:
        partition = int.from_bytes(row[1:3], "big")
        replicas = m.replicas(METADATA, partition)
        if len({world.nodes[n].store.get(row) for n in replicas}) > 1:
            return f"{row!r} differs between replicas {replicas}"
        # The last round of repairs may have begun a purge, whose record has yet to spread.
        if len({_rows_at(world, n, partition) for n in replicas}) > 1:
            return f"other rows of partition {partition} differ between replicas {replicas}"
        for n in replicas:
            process = world.nodes[n].process
            if process is None or process.pull_first.waiting(partition):
                return f"node {n} still waits"
    if holders := [n for n in world.nodes if has_copies(world, n)]:
        return f"nodes {holders} have yet to hand over copies"
    return ""


def _rows_at(world: KvWorld, number: int, partition: int) -> tuple[tuple[bytes, bytes], ...]:
    rows, _ = digests.rows_of(world.nodes[number].store, REGISTERS, partition)
    return tuple(rows)


def has_copies(world: KvWorld, number: int) -> bool:
    """Whether a node has hints, or rows of partitions of which it is no replica."""
    store = world.nodes[number].store
    m = world.chain.at(world.committed)
    foreign = [p for p in world.touched if number not in members(m, p)]
    # The keys of hints begin with "h".
    return bool(store.scan(b"h")) or any(digests.rows_of(store, REGISTERS, p)[0] for p in foreign)


def verify(world: KvWorld) -> None:
    """Run the final checks of values, digests, actors and reads on an idle cluster."""
    m = world.chain.at(world.committed)
    for row in world.rows:
        partition = int.from_bytes(row[1:3], "big")
        replicas = m.replicas(METADATA, partition)
        data = world.nodes[replicas[0]].store.get(row)
        register = world.oracle.decode(data) if data else versions.EMPTY
        world.oracle.final(row, register)
        if data and versions.encode(register) != data:
            raise KvViolation(f"canonical: {row!r} has other bytes than its value")
        totals = set()
        for n in replicas:
            process = world.nodes[n].process
            if process is not None:
                totals.add(tuple(process.digests.buckets(REGISTERS, partition)))
        if len(totals) > 1:
            raise KvViolation(f"digests: partition {partition} differs while its rows agree")
        _check_actors(world, partition, register)
        _check_merges(world, row)
    for node in world.nodes.values():
        for partition in world.touched:
            steps = recompute(node.store, REGISTERS, partition)
            try:
                while True:
                    next(steps)
            except StopIteration as e:
                if e.value:
                    raise KvViolation(f"digests: those of node {node.number} drifted") from None
    _read_all(world)


def _check_actors(world: KvWorld, partition: int, register: versions.Register) -> None:
    """Check that each actor is explained by a replica or by a node that renewed its ID."""
    renewed = world.renewals
    for node in world.nodes.values():
        if node.process is not None:
            renewed += node.process.registers.actors.epoch - 1
    bound = world.chain.at(1).n + world.handoffs[partition] + renewed + len(world.guests)
    if len(register[0]) > bound or not {a for a, _ in register[0]} <= world.names.get(
        partition, set()
    ):
        raise KvViolation(
            f"actors: {len(register[0])} in a register of partition {partition}, bound {bound}"
        )


def _check_merges(world: KvWorld, row: bytes) -> None:
    """Check that past versions of a row merge to the same bytes in any order."""
    seen = world.oracle.seen_registers(row, 12)
    results = set()
    for _ in range(3):
        world.random.shuffle(seen)
        merged = versions.EMPTY
        # Each version is merged twice, because a repeated merge must change nothing.
        for data in seen:
            merged = versions.merge(merged, world.oracle.decode(data))
            merged = versions.merge(merged, world.oracle.decode(data))
        results.add(versions.encode(merged))
    if len(results) > 1:
        raise KvViolation(f"merge: the order in which copies of {row!r} meet matters")


def _read_all(world: KvWorld) -> None:
    """Check that a quorum read of every row succeeds and misses nothing."""
    client = world.clients[0]
    wanted = len(world.rows)
    for row in world.rows:
        client.last_read(row)
    world.scheduler.run(world.scheduler.now + 30.0, LIMIT * 3)
    if client.read_back != wanted:
        raise KvViolation(f"liveness: {client.read_back} of {wanted} reads succeeded")

"""The faults of the KV simulation: single events, days of tombstone purging, long partitions.

"crash" ends a node's process, and "start" starts crashed nodes again. "stop" and "continue" act
like SIGSTOP and SIGCONT. "cut" heals the network and usually splits it anew, and "links" cuts
single links. "full" fills or frees a disk, "skew" shifts a node's clock, and "age" advances the
time.
"""

from dfs.cluster.map import METADATA
from dfs.testing.kv.clients import KvWorld
from dfs.testing.kv.network import LIMIT
from dfs.testing.kv.node import KvSimNode
from dfs.testing.kv.process import HOUR


def fault(world: KvWorld, kind: str) -> None:
    """Inject one fault at a random place; an unknown kind does nothing."""
    random = world.random
    numbers = list(world.nodes)
    some = random.choice(numbers)
    node = world.nodes[some]
    if kind == "cut":
        world.heal()
        if random.random() < 0.6:
            side = {n: random.random() < 0.5 for n in numbers}
            pairs = [(a, b) for a in numbers for b in numbers if side[a] != side[b]]
            if random.random() < 0.3:
                pairs = [(a, b) for a, b in pairs if side[a]]  # one way
            world.network.cut(pairs)
    elif kind == "links":
        world.network.cut((random.choice(numbers), random.choice(numbers)) for _ in range(4))
    elif kind == "crash":
        world.crashes += 1
        node.end()
    elif kind == "start":
        for n in numbers:
            if random.random() < 0.7:
                world.nodes[n].start()
    elif kind == "stop":
        world.network.stop(some)
    elif kind == "continue":
        for n in numbers:
            if random.random() < 0.7:
                world.carry_on(n)
    elif kind == "full":
        node.store.full = not node.store.full
    elif kind == "skew":
        node.skew = random.uniform(-1800.0, 1800.0)
    elif kind == "restore":
        replicas = world.chain.at(world.committed).replicas(METADATA, random.choice(world.touched))
        _restore(world, world.nodes[random.choice([n for n in replicas if n in world.nodes])])
    elif kind == "age":
        world.jump(random.choice((600.0, 4 * HOUR, 30 * HOUR, 80 * HOUR)))


def purge_cycle(world: KvWorld) -> None:
    """Let about 30 hours pass, in which tombstones may be purged.

    A purge is prepared when a tombstone is a day old, and carried out four hours later. The two
    jumps in time fall on either side of these limits.
    """
    random = world.random
    quiet = random.random() < 0.8
    if quiet:
        for client in world.clients:
            client.pause()
        if random.random() < 0.8:
            _delete_all(world)
    if random.random() < 0.9:
        world.heal()
    for number, node in world.nodes.items():
        if random.random() < 0.95:
            node.store.full = False
            world.carry_on(number)
            node.start()
    for _ in range(random.choice((0, 1, 3))):
        world.some_repair()
    world.jump(random.choice((3.0, 23.5, 25.5, 25.5, 26.0, 30.0)) * HOUR)
    world.some_repair()
    leaders = world.leaders()
    for partition, process in leaders:
        process.prepare(partition)
        world.scheduler.run(world.scheduler.now + 1.0, LIMIT)
    if not quiet or random.random() < 0.2:
        fault(world, random.choice(("crash", "start", "nothing", "restore")))
    if random.random() < 0.3:
        world.operator()
    if random.random() < 0.85:
        world.jump(random.choice((3.0, 4.5, 5.5, 6.0)) * HOUR)
    for _, leader in leaders:
        if leader.alive:
            leader.purge()
            world.scheduler.run(world.scheduler.now + 1.0, LIMIT)
    for row in world.rows:
        world.check_quorums(row)
    for client in world.clients:
        client.resume()
    for number in world.nodes:
        keeper = world.nodes[number].process
        if keeper is not None and not world.network.stopped(number):
            keeper.deliver_hints()
    world.some_repair()


def long_partition(world: KvWorld) -> None:
    """Cut a minority off for days, while both sides write, replicas move and tombstones go."""
    random = world.random
    now = world.chain.at(world.committed)
    last = world.chain.maps[min(world.committed + 3, len(world.chain.maps)) - 1]
    # Prefer to cut off nodes that lose a partition within the next three maps.
    losing = {
        node
        for partition in world.touched
        for node in now.read_replicas(METADATA, partition)
        if node not in last.replicas(METADATA, partition)
    }
    candidates = sorted(world.nodes, key=lambda node: (node not in losing, random.random()))
    world.island = set(candidates[: random.randint(1, max(1, (len(candidates) - 1) // 2))])
    if random.random() < 0.5:
        world.island = {candidates[0], *random.sample(candidates, random.choice((0, 1)))}
    world.heal()
    for _ in range(random.choice((1, 2))):
        for _ in range(8):
            world.scheduler.run(world.scheduler.now + 3 * random.random(), LIMIT)
            world.housekeeping()
        purge_cycle(world)
    world.scheduler.run(world.scheduler.now + 10.0, LIMIT)
    world.island = set()
    world.heal()


def _delete_all(world: KvWorld) -> None:
    # Let the attempts in flight end first. Their longest timeout is 10 seconds.
    world.scheduler.run(world.scheduler.now + 11.0, LIMIT)
    rows = list(world.rows)
    for _ in range(3):
        for client in world.clients:
            if rows and client.current is None:
                client.delete(rows.pop())
        world.scheduler.run(world.scheduler.now + 2.0, LIMIT)


def _restore(world: KvWorld, node: KvSimNode) -> None:
    """Back up a node's disk, or restore the backup if there is one."""
    if node.backup is None:
        if not node.store.dirty:
            node.backup = (node.store.rows(), node.saved_map)
        return
    if any(n.waits() for n in world.nodes.values()):
        return  # no quorum tolerates two restored nodes at once
    if any(world.oracle.alone(row, node.number) for row in world.rows):
        return  # its coordinator may still count this copy
    world.restores += 1
    node.crash()
    node.restore()
    if world.random.random() < 0.7:
        node.start()

"""Round trips of programs that are too short to wait for a lease, through the model of the kernel."""

import contextlib
from random import Random

import trio

from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.support.costs.model_kernel import model_mount
from tests.support.costs.operations import CountingNetwork

DIRECTORIES = ("srv", "srv/app", "srv/app/lib")
FILES = [f"srv/app/lib/{number}" for number in range(10)]


async def write(kernel, path, content=b"old"):
    file = await kernel.create(path)
    await file.write(0, content)
    await file.close()


async def read(kernel, path):
    file = await kernel.open(path)
    content = await file.read(0, 4096)
    await file.close()
    return content


def has_lease(kernel):
    session = kernel.fs.session
    return session.rights().writable or session.statistics()["subtree_leases"] > 0


@contextlib.asynccontextmanager
async def written_tree():
    """Yield the messages by method, a mount that has just written `FILES`, and another mount."""
    async with make_whole_cluster(Random(1), network_class=CountingNetwork) as world:
        await world.create_volume("v")
        async with (
            model_mount(world, "writer", "v") as writer,
            model_mount(world, "reader", "v") as reader,
        ):
            await trio.sleep(2)
            for path in DIRECTORIES:
                await writer.mkdir(path)
            await trio.sleep(3)  # The leader moves to the writer's machine, which ends its lease.
            for path in FILES:
                await write(writer, path)
            assert has_lease(writer)
            yield world.network.messages, writer, reader


async def test_a_writer_that_has_just_finished_makes_way_for_a_reader():
    async with written_tree() as (_, writer, reader):
        await trio.sleep(0.3)
        for path in FILES:
            assert await read(reader, path) == b"old"
        assert has_lease(reader)
        await write(writer, "srv/app/lib/new", b"new")
        assert await read(reader, "srv/app/lib/new") == b"new"


async def test_a_writer_that_goes_on_keeps_its_lease_beside_a_busy_reader():
    async with written_tree() as (_, writer, reader), trio.open_nursery() as nursery:

        async def keep_reading():
            while True:
                await read(reader, FILES[0])
                await trio.sleep(0.02)

        nursery.start_soon(keep_reading)
        for number in range(10):
            await trio.sleep(0.15)
            assert has_lease(writer)
            await write(writer, f"srv/app/lib/new{number}")
        nursery.cancel_scope.cancel()


async def test_a_delivery_to_a_shared_maildir_takes_one_oplock_and_one_intent():
    async with written_tree() as (messages, *kernels):

        async def deliver(kernel, names):
            for name in names:
                file = await kernel.create(f"tmp/{name}")
                await file.write(0, b"mail")
                await file.sync()
                await file.close()
                await kernel.rename(f"tmp/{name}", f"new/{name}")

        async def deliver_on_both(numbers):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(deliver, kernels[0], numbers[::2])
                nursery.start_soon(deliver, kernels[1], numbers[1::2])

        await kernels[0].mkdir("tmp")
        await kernels[0].mkdir("new")
        await deliver_on_both(range(40))
        await trio.sleep(1)
        messages.clear()
        await deliver_on_both(range(40, 80))
        requests = {method: count / 2 / 40 for method, count in messages.items()}
        assert requests.pop("vol.claim") <= 1.1
        assert requests.pop("intent.log") <= 2.2  # An intent goes to two witnesses at once.
        assert sum(requests.values()) < 0.5, requests

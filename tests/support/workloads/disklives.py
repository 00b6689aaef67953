"""Short runs of each component that has a log, for tests in which the disk fails between runs.

`life(env, acknowledged, midway)` checks the recovered data, appends each write that was
acknowledged as durable to a list, and calls `midway` after the first of them.
"""

from random import Random

import trio

from dfs.chunks import format as chunks
from dfs.chunkserver.store.segments import ChunkStoreOptions, SegmentStore
from dfs.metadata.journal.log import JournalLog
from dfs.metadata.journal.records import ENTRY, NO_HASH
from dfs.metadata.store.engine import Store


def nothing():
    pass


async def store_life(env, acknowledged, midway=nothing):
    """Rows of a metadata store."""
    store = await Store.open(env)
    for key in acknowledged:
        assert store.get(key) == Random(key).randbytes(5000), f"{key} is lost"
    for i in range(4):
        key = b"%d.%d" % (len(acknowledged), i)
        await store.batch([(key, Random(key).randbytes(5000))])
        acknowledged.append(key)
        midway()


async def journal_life(env, acknowledged, midway=nothing):
    """Votes in successive journals. Votes recovered at a start count as acknowledged."""
    log, states = await JournalLog.open(env.disk, segment_bytes=20_000)
    for volume in acknowledged:
        assert volume in states, "a vote is forgotten"
    acknowledged[:] = states
    async with trio.open_nursery() as nursery:
        nursery.start_soon(log.run)
        nursery.start_soon(log.preallocate)
        for _ in range(5):
            volume = len(acknowledged).to_bytes(16, "big")
            log.append(volume, (ENTRY, 1, (1, 1), NO_HASH, b"accepted" * 700, False))
            await log.sync()
            acknowledged.append(volume)
            midway()
        nursery.cancel_scope.cancel()


async def chunk_life(env, acknowledged, midway=nothing):
    """Chunks. Each run puts the latest ones again, as a client does after an error."""
    options = ChunkStoreOptions(segment_size=40_000, reserve=0, hint_every=20_000)
    store = await SegmentStore.open(env, options)
    for suspect, _ in store.recovery.suspects:
        await store.drop([suspect])
    for chunk_id in acknowledged:
        await store.check(chunk_id)
    for i in range(3):
        data = Random(len(acknowledged)).randbytes(9000)
        chunk_id, buffers = chunks.encode(data, b"s" * 16)
        if not await store.renew(chunk_id, i):
            await store.put(chunk_id, buffers, sum(map(len, buffers)), len(data), i)
        await store.sync()
        acknowledged.append(chunk_id)
        midway()


LIVES = (store_life, journal_life, chunk_life)

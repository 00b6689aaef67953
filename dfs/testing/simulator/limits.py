"""Shrinks the product's limits at random, so that a short run passes through years of rollovers.

The idea is that of FoundationDB's randomized knobs. A seed selects some rows of `LIMITS` and a
value for each. The selection has its own random numbers, and runs outside `shrunk` are unaffected.

These counters of the product roll over. docs/reference/counters.md has those that a user sees.

- Inode numbers of a client (2^24): the client continues with a session ID that it reserved at half.
  The reservation recalls a lease on `/` once.
- File IDs of a site's worker (2^39): the worker takes a new identity, as after a restart.
- Log segments of the metadata store (32 bits in the header): the field wraps, and the file name has
  the whole number.
- Hints for a node that is down (32 bits and a time): the counter wraps, and skips keys that exist.
- Data version of a file's count of holes (12 bits): it wraps. Only `st_blocks` and quotas depend on
  it, and only after clients that do not keep the count have written the file.
- Inode numbers in `.snapshots` (63-bit hashes): a collision takes the next number. A mount forgets
  the numbers that the kernel has released.
- Intent log (a ring of 32 MiB): it wraps. While it is full, `fsync` waits for the journal.
- Handoff log of `--survive` (two spaces of 256 MiB): the mount copies the live records to the other
  space.
- Results of a client's lost sessions (the newest 1,000): a commit that is still in doubt is
  repeated, or reported as lost if it appends.
- Conflict windows and journal tails (bounded): an older transaction runs again, and an older client
  loads a checkpoint.

These counters last a century at the given rate, which is calculated from their size:

- Journal entries, ballots, commits, lease epochs, intent generations, data versions, RPC IDs, lock
  tickets, boots, gossip incarnations, GC cycles (at least 62 bits): 1 billion a second.
- Handles, requests and changes of a mount with `--survive` (56 bits): 10 million a second, with 10
  restarts a second.
- Positions in the store's log and the intent log (at least 63 bits): 2.7 GiB/s on a node.
- Journal segments (2^32 of 64 MiB): 87 MiB/s of metadata changes on a node.
- Chunk segments (2^32 of 1 GiB): 1.3 GiB/s on a disk, or 1.3 segments a second.
- Tables of the metadata store (64 bits): 5 billion a second.
- Generations of a backup catalog (10 digits): 3 runs a second.
- Version vector of a key (over 600,000 entries of 20 bytes in a row of 16 MiB): 16 changes a day of
  the nodes that store the key.
- Forced recoveries (4,294): 42 a year.

File times are valid until 2554 and other timestamps until at least 2262. The exception is the time
on chunks that a new cluster stores before its first GC cycle, which must be before 2116.
"""

import contextlib
import inspect
import re
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from pkgutil import resolve_name
from random import Random
from typing import Any
from unittest import mock

from dfs.base.buffers import PAGE
from dfs.errors import leaves
from dfs.testing.simulator.wrapping import wrapped
from dfs.volume.trees.nodecache import ALL

KIB = 1 << 10
SHARE = 0.6  # of the limits are shrunk in a run; the others must not hide what these expose
# The scenarios that run whole nodes, and whose checks hold for any limits.
SCENARIOS = (
    "rollovers", "volume", "appends", "locks", "orphans", "subtrees", "collect", "collect_stripes",
    "endings", "sites", "intents", "homes", "maps", "growth", "recovery", "redundancy", "chunks",
    "stripes", "spool",
)  # fmt: skip

# "module:CONSTANT" or "module:Class.parameter" of a constructor -> the smallest and largest value.
# If the smallest value is a whole number of pages, so are all values.
LIMITS = {
    # Counters
    "base.ids:COUNTER_BITS": (3, 7),
    "geo.merge.state:MAX_SERIAL": (1, 16),
    "metadata.leader.clients.sessionids:COUNTER_BLOCK": (1, 4),
    "metadata.store.wal:NUMBER_BITS": (2, 4),
    "metadata.store.wal:NAME_DIGITS": (1, 1),
    "metadata.kv.actors:RESERVE": (1, 100_000),
    # Segments, rings and tables
    "chunkserver.store.segments:ChunkStoreOptions.segment_size": (32 * KIB, 256 * KIB),
    "chunkserver.store.segments:ChunkStoreOptions.records": (2, 32),
    "chunkserver.store.segments:ChunkStoreOptions.hint_every": (KIB, 32 * KIB),
    "chunkserver.store.segments:ChunkStoreOptions.least_dead": (KIB, 64 * KIB),
    "metadata.journal.host:JournalHost.segment_bytes": (16 * KIB, 128 * KIB),
    "metadata.node:MetadataNode.ring": (64 * KIB, 256 * KIB),
    "metadata.store.options:LsmOptions.memtable_bytes": (32 * KIB, 128 * KIB),
    "metadata.store.options:LsmOptions.block_bytes": (128, 2 * KIB),
    "metadata.store.options:LsmOptions.table_bytes": (8 * KIB, 64 * KIB),
    "metadata.store.options:LsmOptions.fanout": (2, 3),
    "metadata.store.options:LsmOptions.max_frozen": (1, 2),
    # Caches
    "chunkserver.store.open_segments:MAX_OPEN": (1, 4),
    "chunkserver.store.reader:LONG_READS": (1, 4),
    "client.data.cache:ChunkCache.budget": (64 * KIB, 1024 * KIB),
    "client.data.reader:MAX_CACHED": (1, 8),
    "client.posix.namespace:COOKIES": (1, 8),
    "metadata.journal.replica_state:ReplicaState.tail_bytes": (256, 8 * KIB),
    "metadata.leader.view.tail:TAIL_BYTES": (256, 8 * KIB),
    "metadata.store.options:LsmOptions.cache_bytes": (KIB, 32 * KIB),
    "metadata.store.options:LsmOptions.index_bytes": (KIB, 32 * KIB),
    "volume.grants.coverage:CACHED": (1, 8),
    "volume.trees.nodecache:NodeCache.budget": (256 * KIB, 1024 * KIB),
    # Windows and backlogs
    "chunkserver.gathering:FIRST_BYTES": (8 * KIB, 16 * KIB),
    "chunkserver.store.reader:SEGMENTS_OF_READ": (1, 2),
    "client.chunks.batch_reader:MAX_RANGES": (1, 4),
    "client.data.cache:MIN_BATCH": (1, 2),
    "client.chunks.unsynced:KEEP": (16 * KIB, 256 * KIB),
    "client.data.rewriting.compaction:MAX_SCHEDULED": (1, 2),
    "client.data.writing.dirty:MAX_DIRTY": (256 * KIB, 1024 * KIB),
    "client.data.orphans:MAX_TRACKED": (4, 32),
    "client.session.leases.own_oplocks:MAX_GRANTS": (4, 16),
    "client.session.commit.write_lease:MAX_PENDING": (2 * KIB, 64 * KIB),
    "metadata.intents.witness:MAX_PERMITS": (1, 4),
    "metadata.leader.checkpoints.checkpointer:CHECKPOINT_BYTES": (8 * KIB, 64 * KIB),
    "metadata.leader.checkpoints.checkpointer:WINDOW_NAMES": (50, 500),
    "metadata.leader.leases.oplock_table:MAX_OPLOCKS": (64, 256),
    "volume.conflict_window:WAITING": (1, 16),
    "volume.view:FORMER": (1, 2),
    "volume.view:WINDOW": (4, 100),
    # Batches and pages
    "chunkserver.store.compaction:BATCH": (KIB, 64 * KIB),
    "chunkserver.replication.handover:BATCH": (1, 8),
    "chunkserver.replication.peers:PAGE": (1, 8),
    "chunkserver.store.recovery:STEP": (1, 4),
    "chunkserver.store.sorted_rows:BLOCK_ROWS": (2, 4),
    "chunkserver.replication.stripe_catchup:SURVEY_STRIPES": (1, 2),
    "client.data.contents:FRAGMENTED": (2, 8),
    "client.data.contents:REACH": (KIB, 64 * KIB),
    "client.data.contents:STEP": (2, 8),
    "client.data.orphans:BATCH": (1, 4),
    "client.data.rewriting.moving:MAX_EXTENTS": (2, 8),
    "client.data.rewriting.moving:PAGE": (1, 8),
    "client.data.rewriting.recopy:BATCH": (1, 4),
    "client.data.stray_extents:CEILING": (16 * KIB, 256 * KIB),
    "client.data.stray_extents:LIMIT": (256, 16 * KIB),
    "client.data.writing.spill:MAX_SHARED": (64, 8 * KIB),
    "client.data.writing.spill:MIN_PAGE": (1, 16),
    "client.data.writing.spill:MIN_RUN": (16, 4 * KIB),
    "client.data.writing.writeback:PARALLEL": (1, 4),
    "client.fsck:BATCH": (1, 8),
    "geo.merge.applier:BATCH": (2, 8),
    "geo.merge.arriving:ASKED": (1, 4),
    "geo.redundancy:MAX_CONVERTED": (1, 4),
    "geo.trees:BUILT_BYTES": (KIB, 32 * KIB),
    "geo.trees:PAGE": (2, 16),
    "geo.trees:SPILL_ITEMS": (8, 64),
    "client.history.tree_scan:FETCH": (1, 4),
    "client.paths:LARGE_DIRECTORY": (1, 8),
    "client.paths:PAGE": (1, 8),
    "client.session.view.feed:LOOK_AHEAD": (1, 4),
    "client.session.commit.intents:MAX_INTENT_BYTES": (KIB, 32 * KIB),
    "client.session.commit.submission:MAX_BATCH": (1, 4),
    "client.session.commit.write_lease:BATCH_BYTES": (256, 8 * KIB),
    "metadata.blobs:DELETE_BATCH": (1, 4),
    "metadata.gc.budget:MILLISECONDS": (20, 2000),
    "metadata.gc.counting:AT_ONCE": (1, 4),
    "metadata.gc.cycle:PAGE": (2, 16),
    "metadata.gc.orphans:MAX_ORPHANS": (2, 16),
    "metadata.journal.learner:FILL_BYTES": (256, 8 * KIB),
    "metadata.journal.outbox:LONG": (64, 4 * KIB),
    "metadata.leader.checkpoints.checkpoint:PUT_BYTES": (KIB, 32 * KIB),
    "metadata.leader.core:BATCH_BYTES": (256, 8 * KIB),
    "metadata.leader.commit.replay:PIECE": (256, 8 * KIB),
    "metadata.leader.replica:READ_BYTES": (256, 8 * KIB),
    "metadata.leader.view.tail:ANSWER_BYTES": (2 * KIB, 32 * KIB),
    "metadata.patches.selection:MIN_BYTES": (16, 256),
    "metadata.sync.exchange:BATCH_ITEMS": (1, 8),
    "metadata.sync.patch_repair:PAGE": (1, 4),
    "rpc.blobs:GET_COUNT": (1, 4),
    "rpc.blobs:PUT_COUNT": (1, 4),
    "system.scratch:FAN_IN": (2, 4),
    "system.scratch:IN_MEMORY": (2, 32),
    "system.scratch:PAGE": (1, 8),
    "volume.extents:MANY": (1, 4),
    "volume.overlay:FEW_UNSORTED": (1, 4),
    "volume.trees.slices:SLICE": (64, 128),
}


def choose_limits(seed: int) -> dict[str, int]:
    """The limits that this seed shrinks, with values that are uniform on a logarithmic scale."""
    chosen = {}
    for name, (low, high) in LIMITS.items():
        random = Random(f"{seed} {name}")  # A new row leaves the other rows as they were.
        if random.random() < SHARE:
            value = round(low * (high / low) ** random.random())
            chosen[name] = value if low % PAGE else value - value % PAGE
    return chosen


@contextlib.contextmanager
def shrunk(limits: Mapping[str, int]) -> Iterator[None]:
    """Apply the limits inside the block. Raises `LookupError` if the product lacks one."""
    places = {name: _locate(name) for name in limits}  # Every import precedes the first change.
    with contextlib.ExitStack() as stack:
        for name, (owner, attribute, position) in places.items():
            if position is not None:
                override = _override(attribute, position, limits[name])
                stack.enter_context(wrapped([(owner, "__init__", override)]))
                continue
            for module in (owner, *_importers(owner, attribute)):
                stack.enter_context(mock.patch.object(module, attribute, limits[name]))
        yield


def _locate(name: str) -> tuple[Any, str, int | None]:
    """The module or class, the name of the limit in it, and the position of a parameter."""
    module, _, path = name.partition(":")
    class_name, _, attribute = path.rpartition(".")
    owner = resolve_name(f"dfs.{module}:{class_name}")
    names = list(inspect.signature(owner.__init__).parameters if class_name else vars(owner))
    if attribute not in names:
        raise LookupError(f"the limit {name} does not exist: correct the table LIMITS")
    return owner, attribute, names.index(attribute) if class_name else None


def _importers(owner: Any, constant: str) -> list[Any]:
    """The modules that have a copy of a constant from a `from ... import` statement."""
    statement = re.compile(
        rf"^from {owner.__name__} import (\([^)]*|.*)\b{constant}\b", re.MULTILINE
    )
    return [
        module
        for name, module in list(sys.modules.items())
        if name.startswith("dfs.")
        and vars(module).get(constant) is vars(owner)[constant]
        and "__file__" in vars(module)
        and statement.search(inspect.getsource(module))
    ]


def _override(parameter: str, position: int, value: int) -> Callable[..., None]:
    def construct(real: Callable[..., None], *args: Any, **options: Any) -> None:
        if options.get(parameter, args[position] if position < len(args) else None) == ALL:
            real(*args, **options)  # The caller relies on a cache that never evicts.
        elif position < len(args):
            real(*args[:position], value, *args[position + 1 :], **options)
        else:
            real(*args, **{**options, parameter: value})

    return construct


def run_shrunk(run: Callable[..., list[str]], seed: int, *, mutant: str | None = None) -> list[str]:
    """Call a scenario's `run` with the limits of its seed. A crash counts as a violation."""
    with shrunk(choose_limits(seed)):
        try:
            return run(seed, mutant=mutant)
        except Exception as e:
            return ["crash: " + "".join(traceback.format_exception(next(leaves(e)), limit=-3))]

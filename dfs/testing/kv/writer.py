"""The single writer of a simulated KV node, which groups all changes into batches.

A batch is applied, then written, and durable a while later.  The node may crash between any two
steps.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

from dfs.errors import DfsError
from dfs.metadata.kv import horizon
from dfs.metadata.kv import replica as registers
from dfs.metadata.sync import doubtful
from dfs.metadata.sync import hints as hintfile
from dfs.testing.kv.protocols import KvProcess
from dfs.testing.kv.store import Op

MINTS = (registers.MINT, registers.LONE_MINT)
Callback = Callable[[Any], None]


class KvSimWriter:
    """Group commit of one process."""

    def __init__(self, process: KvProcess) -> None:
        self.process = process
        self.node = process.node
        self.world = process.world
        # (map epoch, request, callback, request ID); `dfs.metadata.kv.replica` lists the requests.
        self.queue: list[tuple[int, Any, Callback, bytes]] = []
        self.writing = False

    def enqueue(
        self, request: Any, callback: Callback, epoch: int | None = None, write: bytes = b""
    ) -> None:
        """Queue a request for the next batch; `write` is the request ID of a put."""
        epoch = self.process.map.epoch if epoch is None else epoch
        self.queue.append((epoch, request, callback, write))
        if not self.writing:
            self.writing = True
            self.world.scheduler.after(0.0, self._write)

    def _write(self) -> None:
        if not self.process.alive:
            return
        if self.world.network.stopped(self.node.number):
            self.world.when_continued(self.node.number, self._write)
            return
        work = self.queue
        self.queue = []
        process = self.process
        world = self.world
        node = self.node
        store = self.node.store
        node.batches += 1
        before = {
            row: store.get(row) for _, (kind, row, *_), _, _ in work if kind == registers.PURGE
        }
        epoch = process.map.epoch
        requests = [(made_in, request) for made_in, request, _, _ in work]
        with _recorded_dots(process.registers.actors) as dots:
            ops, replies = process.registers.apply(node.wall_us(), requests)
        try:
            store.batch(ops)
        except DfsError as e:
            process.registers.abandon(ops)
            self._next_batch()
            for _, _, callback, _ in work:
                callback(e)
            return
        for (_, request, _, write), reply in zip(work, replies, strict=True):
            kind = request[0]
            if kind in MINTS and not isinstance(reply, DfsError):
                world.minted(process, write, request, reply, dots)
            elif kind == registers.PURGE and reply is True:
                _, row, digest = request
                world.oracle.purge(row, before[row], digest)
        if world.crash_at_write():
            node.end()
            return
        for item, reply in zip(work, replies, strict=True):
            if self._early(item):
                _, _, callback, _ = item
                callback(reply)
        delay = world.random.random() * world.sync_time if not world.calm else 0.001
        world.scheduler.after(delay, lambda: self._durable(epoch, ops, work, replies))

    def _durable(
        self, epoch: int, ops: Sequence[Op], work: Sequence[Any], replies: Sequence[Any]
    ) -> None:
        if not self.process.alive:
            return
        world = self.world
        if world.network.stopped(self.node.number):
            world.when_continued(self.node.number, lambda: self._durable(epoch, ops, work, replies))
            return
        self.node.store.sync()
        self.process.registers.stored()
        for key, value in ops:
            if value is not None:
                self.kept(key, value)
            elif key[:1] == registers.PREFIX:
                world.oracle.dropped(key, self.node.number, epoch)
        if world.crash_at_write():
            self.node.end()
            return
        self._next_batch()
        for item, reply in zip(work, replies, strict=True):
            if not self._early(item):
                _, _, callback, _ = item
                callback(reply)

    def _early(self, item: Any) -> bool:
        """Whether the mutant answers this request before it is durable."""
        mutant = self.world.mutant
        _, (kind, *_), _, _ = item
        return mutant == "hasty" or (mutant == "owncopy" and kind == registers.MINT)

    def kept(self, key: bytes, value: bytes) -> None:
        """Report a durable row or hint to the oracle."""
        if key[:1] == registers.PREFIX:
            self.world.oracle.durable(key, value, self.node.number, hint=False)
        elif key[:1] == hintfile.PREFIX:
            hint = hintfile.decode(key, value)
            self.world.oracle.durable(hint.row, hint.register, self.node.number, hint=True)
        elif key[:1] == doubtful.PREFIX:
            value_kept = doubtful.DoubtfulValue.decode(value)
            since = int.from_bytes(self.node.store.get(horizon.SINCE_ROW) or b"") - horizon.KEEP
            self.world.oracle.doubted(value_kept.row, value_kept.actor, value_kept.hlc, since)

    def _next_batch(self) -> None:
        self.writing = bool(self.queue)
        if self.writing:
            self.world.scheduler.after(0.0, self._write)


@contextmanager
def _recorded_dots(actors: Any) -> Iterator[list[tuple[bytes, int]]]:
    """Collect the (actor, timestamp) of each dot that a node makes during the block."""
    dots = []
    tick = actors.tick

    def record(now_us: int, actor: bytes, seen: Any) -> int:
        hlc: int = tick(now_us, actor, seen)
        dots.append((actor, hlc))
        return hlc

    with mock.patch.object(actors, "tick", record):
        yield dots

"""An oracle for the contents of files under concurrent operations, and after a client crash.

Each operation takes effect at one moment between its call and its return.  A write takes effect
when the client buffers it, which the test observes.  The moment of a truncation is unknown: until
it returns, the file may have either length.  A file's history is therefore a list of versions,
and each version is the set of contents that the file may have had at that time.
"""

from itertools import pairwise

from dfs.base.codec import Buffer
from dfs.volume import effects as fx
from dfs.volume import extents, items
from dfs.volume.records.entry_types import effects_in, unpack_entry
from tests.unit.client.support import VOLUME


class Model:
    """The oracle of one file; `certain`: a truncation that was seen to be done will not fail."""

    def __init__(self, ino: int, *, certain: bool = True) -> None:
        self.ino = ino
        self.certain = certain
        self.leaving = 0  # names and handles that are on their way to be removed
        self.names: set[bytes] = set()
        self.handles = 0
        self.states: list[tuple[bytes, bool]] = [(b"", False)]  # (content, whether it is cut)
        self.versions: list[tuple[bytes, ...]] = [(b"",)]
        self.edges = {0}  # where contents may differ from each other
        self.floor = 0  # index of the oldest version that may be found after a crash
        self.cut_at = 0  # index of the newest version that is there because of a truncation
        self.cutting: int | None = None  # size of the truncation under way
        self.gone = False  # it has neither names nor handles
        self.owed = False  # a loss has not been reported yet
        self.sync_failed = False  # A sync has failed with EIO since the last write.
        self.cuts: dict[int, int] = {}  # version -> size of the truncation that ended with it
        self.busy = 0  # changes of times under way
        self.mtime = 0
        self.times: tuple[int, int] | None = None  # (mtime that was set, version then)

    @property
    def now(self) -> int:
        """Index of the newest version."""
        return len(self.versions) - 1

    @property
    def newest(self) -> bytes:
        """One of the possible current contents."""
        return self.states[-1][0]

    def _push(self, states: list[tuple[bytes, bool]]) -> None:
        self.states = list(dict.fromkeys(states))
        self.versions.append(tuple(dict.fromkeys(c for c, _ in self.states)))

    def write(self, at: int, data: bytes) -> None:
        """A write was accepted."""
        self.sync_failed = False
        self.edges |= {at, at + len(data)}
        states = [(over(c, at, data), cut) for c, cut in self.states]
        if self.cutting is not None:
            states += [(resized(c, self.cutting), True) for c, cut in states if not cut]
        self._push(states)

    def begin_cut(self, size: int) -> None:
        """Record the start of a truncation."""
        self.cutting = size
        self.edges.add(size)
        self._push(self.states + [(resized(c, size), True) for c, _ in self.states])
        self.cut_at = self.now

    def end_cut(self, done: bool | None) -> None:
        """Record that the operation succeeded, failed, or has an unknown outcome."""
        if self.cutting is not None:
            self.cuts[self.now + 1] = self.cutting
        self.cutting = None
        left = [(c, False) for c, cut in self.states if done is None or cut == done]
        self._push(left)
        self.cut_at = self.now

    def close(self) -> None:
        """The last handle is closed. Unsynced writes may end here, if all were reported failed."""
        if not self.sync_failed:
            return
        left: dict[bytes, None] = {}
        for index in range(self.floor, self.now + 1):
            if index in self.cuts:  # A truncation can take effect without the writes before it.
                left |= dict.fromkeys(resized(content, self.cuts[index]) for content in left)
            left |= dict.fromkeys(self.versions[index])
        older = [(content, False) for content in left if content not in self.versions[-1]]
        if older:
            self._push(older + self.states)
            self.mtime = 0

    def rebase(self, content: bytes) -> None:
        """Record the loss of all data that was not on stable storage."""
        self._push([(content, False)])
        if self.cutting is not None:
            self._push([*self.states, (resized(content, self.cutting), True)])
        self.floor = self.now

    # ------------------------------------------------------------------ checks

    def check_read(self, since: int, at: int, length: int, got: Buffer) -> None:
        """Check the result of a read that began at version `since`."""
        seen = {c[at : at + length] for v in self.versions[since:] for c in v}
        assert bytes(got) in seen, f"{len(seen)} contents possible: {describe(got, at, seen)}"
        left = [s for s in self.states if s[0][at : at + length] == bytes(got)]
        known = self.certain and (self.cutting is None or all(cut for _, cut in left))
        if since == self.now and known and len(left) < len(self.states):
            self._push(left)  # Later reads cannot see contents that this read has ruled out.

    def check_size(self, since: int, size: int) -> None:
        """Check the result of getattr."""
        seen = {len(c) for v in self.versions[since:] for c in v}
        assert size in seen, f"size {size}, not one of {sorted(seen)}"

    def check_disk(self, content: bytes | None, since: int) -> None:
        """The contents after a crash must not be older than version `since`."""
        if content is None:
            assert not since, "a file that was synced is not there"
            return
        possible = list(dict.fromkeys(c for v in self.versions[since:] for c in v))
        if self.cut_at < since:
            assert content in possible, describe(content, 0, possible)
            return
        # Data before a truncation may be committed after it: each byte may be of another version.
        assert len(content) in {len(c) for c in possible}
        edges = [*sorted(e for e in self.edges if e < len(content)), len(content)]
        for begin, end in pairwise(edges):
            part = content[begin:end]
            wanted = {c[begin:end].ljust(end - begin, b"\0") for c in possible}
            assert part in wanted, describe(part, begin, wanted)


def over(content: bytes, at: int, data: bytes) -> bytes:
    """`content` after a write."""
    return content[:at].ljust(at, b"\0") + data + content[at + len(data) :]


def resized(content: bytes, size: int) -> bytes:
    """`content` after a truncation."""
    return content[:size].ljust(size, b"\0")


def describe(got: Buffer, at: int, wanted: set[bytes] | list[bytes]) -> str:
    """Where bytes differ from the nearest of those that were possible."""

    def first(other: bytes) -> int:
        same = next((i for i, (a, b) in enumerate(zip(got, other, strict=False)) if a != b), None)
        return min(len(got), len(other)) if same is None else same

    best = max(wanted, key=first, default=b"")
    i = first(best)
    return (
        f"{len(got)} bytes at {at}, {bytes(got[i : i + 16])!r} at {at + i};"
        f" nearest: {len(best)} bytes, {best[i : i + 16]!r}"
    )


class Disk:
    """The state after a client crash: the leader's applied journal and the durable chunks."""

    def __init__(self, leader) -> None:
        self.leader = leader
        self.items: dict[bytes, bytes] = {}
        self.seq = 0

    def get(self, key: bytes) -> bytes | None:
        return self.items.get(key)

    def put(self, key: bytes, value: bytes | None) -> None:
        if value is None:
            self.items.pop(key, None)
        else:
            self.items[key] = value

    def delete_range(self, start: bytes, end: bytes) -> None:
        for key in [k for k in self.items if start <= k < end]:
            del self.items[key]

    def look(self) -> None:
        """Apply the entries that were committed since the last call."""
        log = self.leader.volumes[VOLUME].log
        for data in log[self.seq :]:
            fx.apply(self, effects_in(unpack_entry(data)))
        self.seq = len(log)

    def content(self, ino: int) -> bytes | None:
        """A file's bytes; None if it is not there."""
        self.look()
        value = self.items.get(items.inode_key(ino))
        if value is None:
            return None
        prefix = items.group(ino, items.EXTENT)
        found = extents.decode(sorted((k, v) for k, v in self.items.items() if k[:9] == prefix))
        parts = []
        for piece in extents.plan_read(found, 0, items.Inode.decode(value).size):
            if piece.kind == extents.CHUNK:
                chunks = self.leader.chunks
                assert piece.chunk_id in chunks.durable, "a chunk that is committed is not durable"
                chunk = chunks.stored[piece.chunk_id]
                parts.append(chunk[piece.chunk_offset : piece.chunk_offset + piece.length])
            else:
                parts.append(piece.data or bytes(piece.length))
        return b"".join(parts)

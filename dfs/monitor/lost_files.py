"""Finds the files that use lost chunks.

No index leads from a chunk to its files, so the search scans every volume. It advances page by
page, and continues at the next poll where it was cancelled. If more chunks are lost than servers
and audits list, it also looks every chunk up on the servers.
"""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

import trio

from dfs.client.check.losses import ChunkUses, StateScan
from dfs.client.chunks.replica_check import find_missing
from dfs.client.connect import Cluster
from dfs.client.session.view.fixed import FixedSession
from dfs.errors import DfsError
from dfs.monitor.replicas import ReplicaPosition, peek

# a changed volume is scanned again after this many times the duration of its scan
RESCAN_FACTOR = 10
REST_IF_INTACT = 600.0  # seconds, at least; only a restore can bring a lost chunk back into use
MAX_FILES = 10_000  # that are named in one volume; any number of files may share a chunk


class _ScanResult(NamedTuple):
    seq: int
    chunks: frozenset[bytes]
    unlisted: int
    rest_until: float
    files: dict[str, int]  # path -> lost bytes
    complete: bool


class _VolumeScan:
    """Sums up the lost bytes of each file in one volume. `run` continues after a cancellation."""

    def __init__(self, session: FixedSession, chunks: frozenset[bytes], unlisted: int) -> None:
        self._session = session
        self._chunks = chunks
        self._unlisted = unlisted
        self._is_certain = True
        self._began = trio.current_time()
        self._scan = StateScan(session)
        self._lost: Counter[int] = Counter()

    async def _add(self, uses: ChunkUses) -> None:
        ids = {chunk_id for chunk_id, _ in uses}
        lost = ids & self._chunks
        if self._unlisted:
            missing = await find_missing(self._session.cluster, ids - lost)
            lost.update(chunk_id for chunk_id, silent in missing.items() if not silent)
            self._is_certain &= not any(missing.values())
        for chunk_id, (ino, _, length) in uses:
            if chunk_id in lost and (ino in self._lost or len(self._lost) < MAX_FILES):
                self._lost[ino] += length

    async def run(self) -> _ScanResult:
        await self._scan.visit_chunks(self._add)
        names = await self._scan.find_names(self._lost)
        now = trio.current_time()
        complete = self._is_certain and len(self._lost) < MAX_FILES
        files = {names.path(ino): size for ino, size in self._lost.items() if ino in names}
        rest = max(RESCAN_FACTOR * (now - self._began), 0 if files else REST_IF_INTACT)
        seq = self._session.view.seq
        return _ScanResult(seq, self._chunks, self._unlisted, now + rest, files, complete)


class LostFileSearch:
    """The state of the search across polls."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._results: dict[bytes, _ScanResult] = {}
        self._current: tuple[bytes, _VolumeScan] | None = None

    async def advance(
        self, chunks: frozenset[bytes], volumes: Mapping[bytes, ReplicaPosition], unlisted: int = 0
    ) -> dict[bytes, DfsError]:
        """Scan the volumes that have no current result, and return the errors by volume.

        `unlisted` grows with the number of lost chunks that `chunks` lacks.
        """
        interrupted = self._current[0] if self._current else None
        failures = {}
        for key in sorted(volumes, key=lambda key: (key != interrupted, key in self._results)):
            known = self._results.get(key)
            if known and (known.chunks, known.unlisted) == (chunks, unlisted):
                unchanged = known.seq >= volumes[key].seq and (known.complete or not unlisted)
                if unchanged or trio.current_time() < known.rest_until:
                    continue
            try:
                if self._current is None or self._current[0] != key:
                    session = await peek(self._cluster, key, volumes[key])
                    self._current = key, _VolumeScan(session, chunks, unlisted)
                self._results[key] = await self._current[1].run()
            except DfsError as e:
                failures[key] = e
            self._current = None
        return failures

    def found(
        self, chunks: frozenset[bytes], names: Mapping[bytes, str], unlisted: int = 0
    ) -> tuple[dict[str, int], bool]:
        """Return the lost bytes by VOLUME:/PATH, and whether all named volumes were searched."""
        self._results = {key: result for key, result in self._results.items() if key in names}
        results = {names[key]: result for key, result in self._results.items()}
        files = {f"{name}:{path}": n for name, r in results.items() for path, n in r.files.items()}
        current = (r for r in results.values() if r.chunks >= chunks and r.unlisted >= unlisted)
        return files, sum(r.complete for r in current) == len(names)

"""Asks chunkservers for the hashes of data instead of the data (`dfs.chunks.fingerprints`)."""

import logging
from collections.abc import Callable, Sequence

import trio

from dfs.base.ids import fragment_id, scheme_of
from dfs.chunks.fingerprints import Fingerprint, block_fingerprint, range_fingerprint
from dfs.chunks.header import ChunkHeader, FragmentHeader
from dfs.client.chunks.reader import ChunkReader
from dfs.client.chunks.stripe_quorum import require_homes
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Rpc
from dfs.errors import Corrupt, DfsError, NotFound
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc

log = logging.getLogger(__name__)

TIMEOUT = 5.0  # seconds after which another server is asked
SERVERS = 3  # that are asked for the same range digests

_Range = tuple[int, int]  # an offset in a chunk, and a length


class FingerprintReader:
    """Serves the download of one file, during which it avoids the servers that have failed it."""

    def __init__(self, rpc: Rpc, get_map: Callable[[], ClusterMap], reader: ChunkReader) -> None:
        self._rpc = rpc
        self._get_map = get_map
        self._reader = reader
        self._no_headers: set[int] = set()
        self._no_digests: set[int] = set()  # among them, all servers before release 0.6

    async def header(self, chunk_id: bytes) -> ChunkHeader | None:
        """Return a verified header, or None if only a read can tell more. Raises `NoQuorum`."""
        scheme = scheme_of(chunk_id)
        if scheme is None:
            return await self._fetch_header(chunk_id)
        await require_homes(self._get_map, chunk_id)
        # Each fragment has the digests of the whole stripe, and at most m fragments may be lost.
        for index in range(scheme.m + 1):
            fragment = fragment_id(chunk_id, index)
            if not (homes := self._servers(fragment, self._no_headers)):
                continue
            try:
                with trio.fail_after(TIMEOUT):
                    header = await self._fetch_header(fragment)
            except (DfsError, trio.TooSlowError) as e:
                log.debug("no header of fragment %s: %r", fragment.hex(), e)
                self._no_headers.update(homes)
            else:
                if isinstance(header, FragmentHeader):
                    return header.sibling(0)
        return None

    async def _fetch_header(self, chunk_id: bytes) -> ChunkHeader | None:
        async def verified(answer: Buffer) -> ChunkHeader:
            header = ChunkHeader.parse(bytes(answer))
            header.verify_id(chunk_id)
            return header

        try:
            return await self._reader.fetch(chunk_id, 0, 0, verified)
        except (NotFound, Corrupt) as e:
            log.debug("no header of chunk %s: %s", chunk_id.hex(), e)
            return None

    def of_block(self, header: ChunkHeader, offset: int, length: int) -> Fingerprint:
        """Return the fingerprint of a range that needs the whole block around it."""
        return block_fingerprint(header, offset, length, self._reader.sealer)

    async def of_ranges(
        self, chunk_id: bytes, chunk_length: int, ranges: Sequence[_Range]
    ) -> dict[_Range, Fingerprint]:
        """Return the fingerprints of the ranges, or none unless two servers agree on them.

        Each server verifies its replica against the chunk's ID. The client cannot repeat that
        check, so it does not rely on a single server, such as the holder of a fragment.
        """
        digests = () if scheme_of(chunk_id) else await self._agreed_digests(chunk_id, ranges)
        return {
            place: range_fingerprint(value, chunk_id, chunk_length, place, self._reader.sealer)
            for place, value in zip(ranges, digests, strict=False)
        }

    async def _agreed_digests(self, chunk_id: bytes, ranges: Sequence[_Range]) -> Sequence[bytes]:
        answers: list[Sequence[bytes]] = []
        request = chunk_rpc.ChunkDigestRequest(chunk_id, tuple(ranges))
        for node in self._servers(chunk_id, self._no_digests):
            address = self._get_map().address(CHUNK, node)
            try:
                reply, _ = await calls.call(
                    self._rpc, address, chunk_rpc.DIGEST, request, timeout=TIMEOUT
                )
            except DfsError as e:
                log.debug("no digests of chunk %s from node %d: %s", chunk_id.hex(), node, e)
                if isinstance(e, Corrupt):
                    self._reader.report_corrupt(node, chunk_id)
                elif not isinstance(e, NotFound):
                    self._no_digests.add(node)
            else:
                if reply.digests in answers:
                    return reply.digests
                answers.append(reply.digests)
        return ()

    def _servers(self, chunk_id: bytes, failed: set[int]) -> list[int]:
        nodes = self._reader.order(chunk_id)[:SERVERS]
        return [node for node in nodes if node not in failed and not self._reader.avoids(node)]

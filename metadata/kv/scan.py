"""Cluster-wide scans: pages of keys with a prefix, with each partition read from R replicas.

Keys come in row order: by partition, which is a hash, and then by key. All nodes can thus be asked
at once, and each reads its store sequentially. A cursor is the last processed row. One request per
node covers a window of partitions, and the window doubles until the page is full. A page also ends
after `PAGE_TIME`, even if it is empty, so that a slow scan makes progress before a timeout.

Keys whose copies differ, or whose partition is moving, are read again with an ordinary get. A scan
is not a snapshot. A key that exists throughout is returned once, and one that is created or deleted
meanwhile may be missed. `keyspaces/ranges.py` has the scans within one group of an ordered
keyspace.

A *row* is the store's key for an entry: `r`, the partition (`row[1:3]`), the space (`row[3]`) and
the key. A cursor omits the `r`. The cursor b"" means the beginning in a request, and the end in a
reply. A *copy* is one replica's encoded register for a row, or b"" if the replica has none.
`within` is None for a scan of keys outside all keyspaces.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from struct import pack, unpack
from typing import NamedTuple

import trio

from dfs.base.hashing import PARTITIONS
from dfs.base.ids import USER_SPACE
from dfs.cluster.keyspaces import ID_SIZE, Keyspace
from dfs.cluster.map import METADATA, ClusterMap, Row
from dfs.env import Rpc
from dfs.errors import DfsError, InvalidArgument, NoQuorum, StaleEpoch
from dfs.metadata.kv import readout, versions
from dfs.metadata.kv.coordinator import KvCoordinator
from dfs.metadata.kv.keyspaces import datatypes, ledger
from dfs.metadata.kv.quorum import QuorumOptions, Requirement
from dfs.metadata.kv.readout import RegisterReadout
from dfs.metadata.kv.replica import HEAD, MAX_KEY, PREFIX, KvReplica
from dfs.rpc import calls
from dfs.wire.methods import kv_rpc, reg_rpc
from dfs.wire.methods.kv_rpc import KvScanReply

WINDOW = 256  # partitions asked for at first
MAX_LIMIT = 1000  # keys in a page
PAGE_BYTES = 4 << 20  # of registers in one node's answer
REPLY_TIMEOUT = 5.0  # seconds for one node's answer
PAGE_TIME = 0.5  # seconds
PARALLEL_READS = 32  # rows that are read again in parallel
RETRIES = 5  # of a window, when nodes fail or the map changes
_YIELD = 64  # partitions that are listed without yielding to other tasks

Rows = dict[bytes, bytes]


class ScannedKeyspace(NamedTuple):
    """The keyspace of a scan, and the time by which its values expire."""

    keyspace: Keyspace
    now: int

    def key_of(self, row: bytes) -> bytes:
        """The user's key of a row."""
        return self.keyspace.prefix + row[HEAD + ID_SIZE :]


def scan_item(
    row: bytes, found: RegisterReadout, within: ScannedKeyspace | None
) -> kv_rpc.ScanItem:
    """The form in which a page has a row."""
    if within is None:
        return row[HEAD:], found.values, found.context
    return within.key_of(row), found.values, found.context, found.expires, found.calls


class Scanner:
    """Builds scan pages on a coordinator, which need not be a replica of any partition."""

    def __init__(
        self,
        rpc: Rpc,
        number: int,
        core: KvCoordinator,
        get_map: Callable[[], ClusterMap],
        offer: Callable[[bytes], None],
        read: Callable[
            [bytes, QuorumOptions, float, tuple[str, int] | None], Awaitable[kv_rpc.KvGetReply]
        ],
    ) -> None:
        """`read` gets a row of which this node is a replica; other rows are read by RPC."""
        self._rpc = rpc
        self._number = number
        self._core = core
        self._get_map = get_map
        self._offer = offer
        self._read = read

    async def page(
        self,
        space: int,
        prefix: bytes,
        after: bytes,
        limit: int,
        options: QuorumOptions,
        deadline: float,
        within: ScannedKeyspace | None = None,
    ) -> KvScanReply:
        """Up to `limit` keys after the cursor `after` (b"" = the beginning), and the next cursor.

        Raises `NoQuorum`, `InvalidArgument`.
        """
        _check(space, prefix, after, limit)
        if within is not None:
            keyspace = within.keyspace
            space = ledger.SPACE
            prefix = keyspace.id + prefix[len(keyspace.prefix) :]
        limit = min(limit, MAX_LIMIT)
        row = PREFIX + after if after else b""
        items: list[kv_rpc.ScanItem] = []
        window = WINDOW
        size = 0
        until = trio.current_time() + PAGE_TIME
        while size < PAGE_BYTES and trio.current_time() < until:
            first = unpack(">H", row[1:3])[0] if row else 0
            if first >= PARTITIONS:
                return KvScanReply(tuple(items), cursor=b"")
            last = min(first + window, PARTITIONS)
            answers, row = await self._window(
                space, prefix, row, first, last, limit - len(items), options, deadline
            )
            rows = sorted(answers)
            # The rows of a slow window get some time too, or they would be fetched many times.
            cut_at = max(until, trio.current_time() + PAGE_TIME / 2)
            for start in range(0, len(rows), PARALLEL_READS):
                batch = {found: answers[found] for found in rows[start : start + PARALLEL_READS]}
                agreed = await self.agree(batch, options, deadline, within)
                for found in batch:
                    if values := agreed[found].values:
                        items.append(scan_item(found, agreed[found], within))
                        size += len(found) + sum(len(value) for value in values)
                        if len(items) == limit:
                            return KvScanReply(tuple(items), cursor=found[1:])
                if start + PARALLEL_READS < len(rows) and trio.current_time() >= cut_at:
                    return KvScanReply(tuple(items), cursor=max(batch)[1:])
            window *= 2
        return KvScanReply(tuple(items), cursor=row[1:])

    async def agree(
        self,
        copies: dict[bytes, list[bytes]],
        options: QuorumOptions,
        deadline: float,
        within: ScannedKeyspace | None,
    ) -> dict[bytes, RegisterReadout]:
        """Turn the copies of each row from a read quorum into the result of a read."""
        agreed: dict[bytes, RegisterReadout] = {}
        errors: list[DfsError] = []

        async def read_again(row: bytes, readers: Row) -> None:
            try:
                reply = await self._get(row, readers, options, deadline, within)
            except DfsError as e:
                errors.append(e)
            else:
                agreed[row] = RegisterReadout(
                    reply.values,
                    reply.context,
                    expires=reply.info["expires"] if within else (),
                    calls=reply.info.get("calls", ()),
                )

        doubtful = []
        for row, answers in copies.items():
            plan = self._core.plan(unpack(">H", row[1:3])[0], options)
            if plan.joint or any(answer != answers[0] for answer in answers):
                doubtful.append((row, plan.readers))
                continue
            register = versions.decode(answers[0])
            if within is None:
                context = versions.encode_context(register[versions.F_VECTOR])
                siblings = register[versions.F_SIBLINGS]
                values = tuple([value for _, _, value in siblings])
                agreed[row] = RegisterReadout(values, context, expires=(), calls=())
            elif datatypes.settle(within.keyspace.type, register, within.now) is register:
                agreed[row] = readout.of_typed_key(within.keyspace.type, register)
            else:  # A get makes the expiry permanent.
                doubtful.append((row, plan.readers))
        if doubtful:
            async with trio.open_nursery() as nursery:
                for row, readers in doubtful:
                    nursery.start_soon(read_again, row, readers)
        if errors:
            raise errors[0]
        return agreed

    async def _get(
        self,
        row: bytes,
        readers: Row,
        options: QuorumOptions,
        deadline: float,
        within: ScannedKeyspace | None,
    ) -> kv_rpc.KvGetReply:
        if self._number in readers:
            typed = within and (within.keyspace.type, within.now)
            return await self._read(row, options, deadline, typed)
        given: kv_rpc.KvRequestOptions = {} if options.level is None else {"level": options.level}
        for name in ("n", "r", "w", "pr", "pw", "zone"):
            if getattr(options, name) is not None:
                given[name] = getattr(options, name)
        if options.eventual:
            given["eventual"] = True
        space = row[3]
        key = row[HEAD:]
        if within is not None:
            space = USER_SPACE
            key = within.key_of(row)
            given["keyspace"] = within.keyspace.id
        cluster = self._get_map()
        reply, _ = await calls.call(
            self._rpc,
            cluster.address(METADATA, self._core.order(readers)[0]),
            kv_rpc.GET,
            kv_rpc.KvGetRequest(space, key=key, options=given),
            timeout=REPLY_TIMEOUT,
            epoch=cluster.epoch,
        )
        return reply

    async def _window(
        self,
        space: int,
        prefix: bytes,
        row: bytes,
        first: int,
        last: int,
        limit: int,
        options: QuorumOptions,
        deadline: float,
    ) -> tuple[dict[bytes, list[bytes]], bytes]:
        """Read partitions [first, last) after `row`; return the copies and where they end."""
        failed: dict[int, DfsError] = {}
        for _ in range(RETRIES):
            cluster = self._get_map()
            wanted = self._assign(first, last, options, failed)
            replies: dict[int, tuple[Rows, bytes]] = {}
            async with trio.open_nursery() as nursery:
                for node, partitions in wanted.items():
                    request = reg_rpc.RegScanRequest(
                        from_node=self._number,
                        space=space,
                        prefix=prefix,
                        place=(pack(f">{len(partitions)}H", *partitions), row),
                        limit=limit,
                    )
                    nursery.start_soon(
                        partial(self._ask, cluster, node, request, deadline, replies, failed)
                    )
            if len(replies) == len(wanted):
                return _join(wanted, replies, pack(">H", last) + bytes((space,)))
        raise NoQuorum(f"the scan found no quorum: {self._reasons(failed)}")

    def _assign(
        self, first: int, last: int, options: QuorumOptions, failed: dict[int, DfsError]
    ) -> dict[int, list[int]]:
        """Return {node: the partitions to ask it for}, without the nodes that have failed."""
        core = self._core
        wanted: dict[int, list[int]] = {}
        chosen: dict[tuple[Requirement, ...], list[int]] = {}  # many partitions share replicas
        for partition in range(first, last):
            reads = core.plan(partition, options).reads
            asked = chosen.get(reads)
            if asked is None:
                asked = chosen[reads] = self._readers(partition, reads, failed)
            for node in asked:
                wanted.setdefault(node, []).append(partition)
        return wanted

    def _readers(
        self, partition: int, reads: tuple[Requirement, ...], failed: dict[int, DfsError]
    ) -> list[int]:
        """The preferred nodes that together meet the requirements; raises `NoQuorum`."""
        asked: dict[int, None] = {}
        for members, total, _ in reads:
            able = [node for node in self._core.order(members) if node not in failed]
            if len(able) < total:
                raise NoQuorum(
                    f"{total} of {len(members)} needed to scan partition {partition}: "
                    f"{self._reasons(failed)}",
                    f"{total} of {len(members)}",
                    {node: str(error) for node, error in failed.items()},
                )
            asked.update(dict.fromkeys(able[:total]))
        return list(asked)

    async def _ask(
        self,
        cluster: ClusterMap,
        node: int,
        request: reg_rpc.RegScanRequest,
        deadline: float,
        replies: dict[int, tuple[Rows, bytes]],
        failed: dict[int, DfsError],
    ) -> None:
        left = max(min(deadline - trio.current_time(), REPLY_TIMEOUT), 0.001)
        try:
            reply, _ = await calls.call(
                self._rpc,
                cluster.address(METADATA, node),
                reg_rpc.SCAN,
                request,
                timeout=left,
                epoch=cluster.epoch,
            )
            replies[node] = (dict(reply.rows), reply.last_row)
        except StaleEpoch as e:
            if e.details:
                self._offer(e.details[0])
            if self._get_map().epoch <= cluster.epoch:
                failed[node] = e
        except DfsError as e:
            failed[node] = e

    def _reasons(self, failed: dict[int, DfsError]) -> str:
        name = self._get_map().name_of
        return "; ".join(f"{name(node)}: {e}" for node, e in sorted(failed.items())) or "nobody"


def _join(
    wanted: dict[int, list[int]], replies: dict[int, tuple[Rows, bytes]], end: bytes
) -> tuple[dict[bytes, list[bytes]], bytes]:
    """Return the copies of each row that all replies cover, and the row to continue after.

    A reply that was cut short names its last row, and a complete one names b"". Rows beyond the
    earliest cut may lack a quorum, and are left to the next window. `end` is the cursor after the
    whole window.
    """
    stop = min((upto for _, upto in replies.values() if upto), default=b"")
    sources: dict[int, list[Rows]] = {}
    for node, partitions in wanted.items():
        for partition in partitions:
            rows, _ = replies[node]
            sources.setdefault(partition, []).append(rows)
    found: dict[bytes, list[bytes]] = {}
    for rows, _ in replies.values():
        for row in rows:
            if row not in found and (not stop or row <= stop):
                copies = sources[unpack(">H", row[1:3])[0]]
                found[row] = [copy.get(row, b"") for copy in copies]
    return found, stop or PREFIX + end


async def scan_rows(
    registers: KvReplica,
    epoch: int,
    space: int,
    prefix: bytes,
    wanted: tuple[bytes, bytes],
    limit: int,
) -> reg_rpc.RegScanReply:
    """The replica's part: rows of some partitions, and the last one if more would follow.

    Raises `StaleEpoch`, `Corrupt`.

    `wanted` is the partitions as packed u16 numbers, and the row after which to begin.
    """
    packed, after = wanted
    if not 0 < limit <= MAX_LIMIT or packed.__class__ is not bytes:
        raise InvalidArgument(f"a page must have 1 to {MAX_LIMIT} keys, not {limit!r}")
    rows: list[tuple[bytes, bytes]] = []
    size = 0
    partitions = sorted(unpack(f">{len(packed) // 2}H", packed))
    occupied = 0  # The requested partitions below this one need no scan.
    for i, partition in enumerate(partitions):
        if i % _YIELD == _YIELD - 1:
            await trio.lowlevel.checkpoint()
        if i % _YIELD == _YIELD - 1 or (i == 0 and len(partitions) > 1):
            # Most stores have few keys. One look then saves a scan of each empty partition.
            occupied = registers.first_occupied(partition, partitions[i : i + _YIELD][-1])
        if partition < occupied:
            registers.check_readable(epoch, partition)
            continue
        head = PREFIX + pack(">H", partition) + bytes((space,)) + prefix
        found = registers.scan(epoch, partition, head, after, limit - len(rows), PAGE_BYTES)
        for row, register in found:
            rows.append((row, register))
            size += len(row) + len(register)
            if size >= PAGE_BYTES:
                break
        if rows and (len(rows) >= limit or size >= PAGE_BYTES):
            last_row, _ = rows[-1]
            return reg_rpc.RegScanReply(tuple(rows), last_row)
    return reg_rpc.RegScanReply(tuple(rows), last_row=b"")


def _check(space: int, prefix: bytes, after: bytes, limit: int) -> None:
    if space.__class__ is not int or not 0 <= space < 256:
        raise InvalidArgument(f"a space must be 0 to 255, not {space!r}")
    if prefix.__class__ is not bytes or len(prefix) > MAX_KEY:
        raise InvalidArgument(f"a prefix must be at most {MAX_KEY} bytes, not {prefix!r:.60}")
    if limit.__class__ is not int or limit < 1:
        raise InvalidArgument(f"a page must have 1 to {MAX_LIMIT} keys, not {limit!r}")
    if after.__class__ is not bytes or (after and not 3 <= len(after) <= 3 + MAX_KEY):
        raise InvalidArgument("not a cursor: pass the cursor that the previous page returned")

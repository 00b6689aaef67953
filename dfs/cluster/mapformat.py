"""The encoding and the validation of cluster maps.

The encoding is canonical, so equal maps have equal bytes:

    b"dfsmap" | u16 format | body | BLAKE3-256 of everything before

In format 1, the body is the `dfs.base.codec` tuple (epoch, prev_hash, cluster_id, (n, w, r, pw),
nodes, voters, banned, ((rows, changes) for metadata, (rows, changes) for chunks)). `rows` holds
big-endian u16 node numbers, row by row. `changes` holds the u32 epoch of each partition's last
replica change, or a single u32 if all are equal.

Format 2 appends the transition, which is None or (phase, old metadata rows or None, old chunk rows
or None, leaving), and the calibrated (number, weight) pairs of each role. It is used only if the
map has either, so that a map without them keeps its format 1 digest.

Format 3 is format 2 with rows of fewer than N nodes, padded with 0xFFFF. It is used only until the
cluster has N replicas: after a forced recovery, after N was raised, or if it began with few nodes.

Format 4 appends the stripe tables to format 3, each as (k, m, rows, old rows or None, earmarks), in
the order of (k, m). `earmarks` holds u16 triples of partition, position and node number. It is used
only while an erasure coding scheme is enabled.
"""

from collections.abc import Sequence
from dataclasses import astuple, dataclass, field
from struct import iter_unpack, pack, unpack
from typing import TypedDict

from dfs.base import codec
from dfs.base.hashing import DIGEST_SIZE, PARTITIONS, digest
from dfs.base.ids import NODE_BITS, Scheme
from dfs.cluster.address import is_address
from dfs.cluster.node import (
    CHUNK,
    ROLES,
    ClusterNode,
    ReplicationParams,
    Row,
    StripeTable,
    Table,
    Transition,
    same_replicas,
)
from dfs.cluster.placement import Calibrated
from dfs.errors import ConfigError, Corrupt, RemoteProtocolError, WrongVersion

FORMATS = (1, 2, 3, 4)
STRIPE_FORMAT = 4
MAX_SCHEMES = 8  # each adds 8 KiB per fragment to the map, and twice that during a transition
MAX_VOTERS = 7
_MAGIC = b"dfsmap"
_PADDING = 0xFFFF
_HEADER = len(_MAGIC) + 2
_PackedTransition = tuple[int, bytes | None, bytes | None, tuple[int, ...]]
_PackedStripes = tuple[int, int, bytes, bytes | None, bytes]


@dataclass(frozen=True, slots=True, eq=False)
class MapContent:
    """The stored fields of a cluster map; `ClusterMap` adds the lookups and the changes."""

    epoch: int
    prev_hash: bytes  # digest of the map of epoch - 1; zeros for epoch 1
    cluster_id: bytes  # 16 bytes
    params: ReplicationParams
    nodes: tuple[ClusterNode, ...]  # in the order of their numbers
    voters: tuple[int, ...]  # the nodes that agree on the next map
    banned: tuple[tuple[int, bytes], ...]  # (number, node id) of nodes that were removed
    # and (OPERATOR, id), see `ClusterMap.with_operators`, the `AmendmentMarks` and `founding_entry`
    tables: tuple[Table, Table] = field(repr=False)  # metadata, chunk; B during a transition
    # per role and partition, the epoch of `ClusterMap.last_change`
    changes: tuple[tuple[int, ...], tuple[int, ...]] = field(repr=False)
    transition: Transition | None = field(default=None, repr=False)
    # per role, (number, weight) as placement uses them; () if it uses the weights of the nodes
    calibrated: tuple[Calibrated, Calibrated] = field(default=((), ()), repr=False)
    stripes: tuple[StripeTable, ...] = field(default=(), repr=False)  # one per enabled scheme


class MapFields(TypedDict):
    """The arguments of `MapContent`."""

    epoch: int
    prev_hash: bytes
    cluster_id: bytes
    params: ReplicationParams
    nodes: tuple[ClusterNode, ...]
    voters: tuple[int, ...]
    banned: tuple[tuple[int, bytes], ...]
    tables: tuple[Table, Table]
    changes: tuple[tuple[int, ...], tuple[int, ...]]
    transition: Transition | None
    calibrated: tuple[Calibrated, Calibrated]
    stripes: tuple[StripeTable, ...]


def encode(m: MapContent) -> bytes:
    """The canonical bytes of a valid map; the last 32 are its digest."""
    tables = tuple(
        (_pack_rows(rows, m.params.n), _pack_changes(changes))
        for rows, changes in zip(m.tables, m.changes, strict=True)
    )
    body: tuple[object, ...] = (
        m.epoch,
        m.prev_hash,
        m.cluster_id,
        astuple(m.params),
        tuple(astuple(node) for node in m.nodes),
        m.voters,
        m.banned,
        tables,
    )
    version = 1
    narrow = _has_narrow_rows(m)
    if narrow or m.stripes or m.transition is not None or any(m.calibrated):
        version = 3 if narrow else 2
        body = (*body, _pack_transition(m.transition, m.params.n), m.calibrated)
    if m.stripes:
        version = STRIPE_FORMAT
        body = (*body, tuple(map(_pack_stripes, m.stripes)))
    head = _MAGIC + pack(">H", version) + codec.pack(body)
    return head + digest(head)


def decode(data: bytes) -> MapFields:
    """The fields of `MapContent`, not yet validated; `Corrupt`, or `WrongVersion` if newer.

    Malformed bodies may also raise TypeError, ValueError or IndexError.
    """
    if data[: len(_MAGIC)] != _MAGIC or len(data) < _HEADER + DIGEST_SIZE:
        raise Corrupt(f"not a cluster map: starts with {data[:8]!r}")
    (version,) = unpack(">H", data[len(_MAGIC) : _HEADER])
    if version not in FORMATS:
        raise WrongVersion(
            f"the cluster map has format {version}, but this program reads formats up to"
            f" {FORMATS[-1]}: upgrade dfs"
        )
    if digest(data[:-DIGEST_SIZE]) != data[-DIGEST_SIZE:]:
        raise Corrupt("the cluster map's checksum is wrong")
    try:
        body = codec.unpack(data[_HEADER:-DIGEST_SIZE])
    except RemoteProtocolError as e:
        raise Corrupt(f"malformed cluster map: {e}") from e
    if version == 1:
        # Format 1 has neither a transition nor calibrated weights.
        body = (*body, None, ((), ()))
    stripes: tuple[_PackedStripes, ...] = ()
    if version >= STRIPE_FORMAT:
        *body, stripes = body
    epoch, prev_hash, cluster_id, params, nodes, voters, banned, tables, transition, weights = body
    metadata, chunk = tables
    replication = ReplicationParams(*params)
    return {
        "epoch": epoch,
        "prev_hash": prev_hash,
        "cluster_id": cluster_id,
        "params": replication,
        "nodes": tuple(ClusterNode(*fields) for fields in nodes),
        "voters": voters,
        "banned": banned,
        "tables": (
            _unpack_rows(metadata[0], replication.n),
            _unpack_rows(chunk[0], replication.n),
        ),
        "changes": (_unpack_changes(metadata[1]), _unpack_changes(chunk[1])),
        "transition": _unpack_transition(transition, replication.n),
        "calibrated": weights,
        "stripes": tuple(_unpack_stripes(*fields) for fields in stripes),
    }


def _has_narrow_rows(m: MapContent) -> bool:
    old = map(m.transition.old, ROLES) if m.transition else ()
    return any(min(map(len, rows)) < m.params.n for rows in (*m.tables, *old) if rows)


def _pack_transition(transition: Transition | None, width: int) -> _PackedTransition | None:
    if transition is None:
        return None
    old = map(transition.old, ROLES)
    metadata, chunk = (None if rows is None else _pack_rows(rows, width) for rows in old)
    return (transition.phase, metadata, chunk, transition.leaving)


def _unpack_transition(fields: _PackedTransition | None, width: int) -> Transition | None:
    if fields is None:
        return None
    phase, metadata, chunk, leaving = fields
    return Transition(
        phase,
        None if metadata is None else _unpack_rows(metadata, width),
        None if chunk is None else _unpack_rows(chunk, width),
        leaving,
    )


def _pack_stripes(table: StripeTable) -> _PackedStripes:
    k, m = table.scheme
    old = None if table.old is None else _pack_rows(table.old, k + m)
    return k, m, _pack_rows(table.rows, k + m), old, _pack_rows(table.earmarks, 3)


def _unpack_stripes(k: int, m: int, rows: bytes, old: bytes | None, earmarks: bytes) -> StripeTable:
    if len(earmarks) % 6:  # An earmark is three u16 values.
        raise ValueError(f"{len(earmarks)} bytes of earmarks")
    return StripeTable(
        Scheme(k, m),
        _unpack_rows(rows, k + m),
        None if old is None else _unpack_rows(old, k + m),
        tuple(iter_unpack(">3H", earmarks)),
    )


def _pack_rows(rows: Sequence[Row], width: int) -> bytes:
    flat = [number for row in rows for number in row]
    if len(flat) < len(rows) * width:
        flat = [number for row in rows for number in row + (_PADDING,) * (width - len(row))]
    return pack(f">{len(flat)}H", *flat)


def _unpack_rows(data: bytes, width: int) -> Table:
    if not 0 < width < 256 or len(data) != PARTITIONS * width * 2:
        raise ValueError(f"a placement table of {len(data)} bytes for {width} replicas")
    rows = tuple(iter_unpack(f">{width}H", data))
    if pack(">H", _PADDING) in data:
        return tuple(tuple(number for number in row if number != _PADDING) for row in rows)
    return rows


def _pack_changes(changes: Sequence[int]) -> bytes:
    if len(set(changes)) == 1:
        return pack(">I", changes[0])
    return pack(f">{len(changes)}I", *changes)


def _unpack_changes(data: bytes) -> tuple[int, ...]:
    if len(data) == 4:
        return tuple(unpack(">I", data)) * PARTITIONS
    if len(data) != 4 * PARTITIONS:
        raise ValueError(f"{len(data)} bytes of changes")
    return tuple(unpack(f">{PARTITIONS}I", data))


# ----------------------------------------------------------------------------------- validation


def validate(m: MapContent) -> None:
    """Raise `ConfigError` with the first thing that makes the map unusable."""
    _require(type(m.epoch) is int and 0 < m.epoch < 1 << 32, f"epoch {m.epoch!r} is out of range")
    _require(_is_bytes(m.prev_hash, DIGEST_SIZE), "prev_hash is not 32 bytes")
    _require((m.epoch == 1) == (not any(m.prev_hash)), "only epoch 1 has no map before it")
    _require(_is_bytes(m.cluster_id, 16), "cluster_id is not 16 bytes")
    validate_members(m.nodes, m.params)
    _validate_voters(m)
    _validate_banned(m)
    _require(len(m.tables) == len(ROLES) == len(m.changes), "there must be one table per role")
    for role, rows, changes in zip(ROLES, m.tables, m.changes, strict=True):
        _validate_table(m, f"{role} table", role, rows)
        _require(len(set(map(len, rows))) == 1, f"the rows of the {role} table differ in length")
        _require(len(changes) == PARTITIONS, f"the {role} changes have the wrong length")
        _require(
            min(changes) > 0 and max(changes) <= m.epoch, f"the {role} changes are out of range"
        )
    _validate_transition(m)
    _validate_calibrated(m)
    schemes = [table.scheme for table in m.stripes]
    _require(schemes == sorted(set(schemes)), "the stripe tables are not in order")
    for table in m.stripes:
        _validate_stripes(m, table)


def validate_members(nodes: Sequence[ClusterNode], params: ReplicationParams) -> None:
    """Raise `ConfigError` if no map can have these nodes, by number, and this replication."""
    _validate_params(params)
    _require(bool(nodes), "a cluster needs nodes")
    for node in nodes:
        _validate_node(node)
    numbers = [node.number for node in nodes]
    _require(numbers == sorted(numbers), "nodes are not in the order of their numbers")
    for what, values in (
        ("number", numbers),
        ("node id", [node.node_id for node in nodes]),
        ("name", [node.name for node in nodes]),
    ):
        if len(set(values)) < len(values):
            twice = next(v for i, v in enumerate(values) if v in values[:i])
            raise ConfigError(f"two nodes have the same {what}: {_show(twice)}")
    owners = dict[str, str]()
    for node in nodes:
        for address in filter(None, map(node.address, ROLES)):
            if other := owners.get(address):
                who = node.name if other == node.name else f"{other} and {node.name}"
                raise ConfigError(f"{address} is given twice, to {who}: each daemon needs its own")
            owners[address] = node.name


def _validate_table(m: MapContent, what: str, role: str, rows: Table) -> None:
    usable = {node.number for node in m.nodes if node.address(role)}
    _require(len(rows) == PARTITIONS, f"the {what} has the wrong length")
    for row in set(rows):
        _require(
            1 <= len(set(row)) == len(row) <= m.params.n and usable.issuperset(row),
            f"the {what} names nodes it must not: {row}",
        )


def _validate_transition(m: MapContent) -> None:
    transition = m.transition
    if transition is None:
        return
    _require(type(transition.phase) is int and transition.phase in {1, 2}, "unknown phase")
    _require(
        transition.metadata is not None or transition.chunk is not None,
        "a transition of which both sides are done",
    )
    _require(
        transition.phase == 2 or transition.metadata is not None,
        "the phase of a metadata side that is done is 2",
    )
    for role, new in zip(ROLES, m.tables, strict=True):
        old = transition.old(role)
        if old is not None:
            _validate_table(m, f"old {role} table", role, old)
            _require(
                not all(map(same_replicas, old, new, strict=True))
                or (role == CHUNK and any(table.old for table in m.stripes)),
                f"the old {role} table is the same as the new",
            )
    leaving = transition.leaving
    members = {node.number: node for node in m.nodes}
    _require(
        isinstance(leaving, tuple)
        and members.keys() >= set(leaving)
        and list(leaving) == sorted(set(leaving)),
        "the list of leaving nodes is malformed",
    )
    for number in leaving:
        node = members[number]
        _require(
            node.metadata_weight == 0 == node.chunk_weight,
            f"node {node.name} is leaving but has a weight",
        )


def _validate_stripes(m: MapContent, table: StripeTable) -> None:
    what = f"the {table.scheme} stripe table"
    width = table.scheme.width
    _require(table.scheme.valid, f"{what} has an invalid scheme")
    usable = {node.number for node in m.nodes if node.chunk_addr}
    for rows in (table.rows,) if table.old is None else (table.rows, table.old):
        _require(
            len(rows) == PARTITIONS and set(map(len, rows)) == {width}, f"{what} has the wrong size"
        )
        _require(all(map(usable.issuperset, rows)), f"{what} names nodes it must not")
    if table.old is not None:
        _require(
            table.old != table.rows and m.transition is not None and m.transition.chunk is not None,
            f"{what} has old rows, but no fragments are moving",
        )
    _require(
        all(p < PARTITIONS and i < width and x in usable for p, i, x in table.earmarks),
        f"{what} has malformed earmarks",
    )


def _validate_calibrated(m: MapContent) -> None:
    _require(
        isinstance(m.calibrated, tuple) and len(m.calibrated) == len(ROLES),
        "calibrated weights must be given per role",
    )
    for role, weights in zip(ROLES, m.calibrated, strict=True):
        _require(isinstance(weights, tuple), f"the calibrated {role} weights are malformed")
        if weights:
            _require(
                [number for number, _ in weights]
                == [node.number for node in m.nodes if node.weight(role) > 0]
                and all(type(w) is float and 0 < w < float("inf") for _, w in weights),
                f"the calibrated {role} weights do not fit the nodes",
            )


def _validate_banned(m: MapContent) -> None:
    _require(
        isinstance(m.banned, tuple)
        and all(type(n) is int and _is_bytes(i, 16) for n, i in m.banned)
        and list(m.banned) == sorted(m.banned),
        "the list of banned nodes is malformed",
    )
    numbers = {number for number, _ in m.banned}
    ids = {node_id for _, node_id in m.banned}
    for node in m.nodes:
        _require(
            node.number not in numbers and node.node_id not in ids,
            f"node {node.name} reuses the number or id of a removed node",
        )


def _validate_params(params: ReplicationParams) -> None:
    n, w, r, pw = values = astuple(params)
    given = f"not n={n}, w={w}, r={r}, pw={pw}"
    _require(
        all(type(v) is int for v in values) and 1 <= n <= 16,
        f"replication: n must be from 1 to 16, {given}",
    )
    _require(
        1 <= w <= n and 1 <= r <= n and 0 <= pw <= w,
        f"replication: w and r must be from 1 to n, and pw from 0 to w, {given}",
    )
    _require(
        w + r > n,
        f"replication: w + r must be more than n, or a read would miss the latest write, {given}",
    )


def _validate_node(node: ClusterNode) -> None:
    _require(
        type(node.number) is int and 0 <= node.number < 1 << NODE_BITS,
        f"node {node.name}: number must be from 0 to {(1 << NODE_BITS) - 1}, not {node.number}",
    )
    texts = (node.name, node.zone, node.rack, node.host, node.metadata_addr, node.chunk_addr)
    _require(
        _is_bytes(node.node_id, 16) and all(isinstance(t, str) for t in texts) and bool(node.name),
        f"malformed node {node!r}",
    )
    weights = (node.metadata_weight, node.chunk_weight)
    _require(
        all(type(x) is float and 0 <= x < float("inf") for x in weights),
        f"node {node.name}: weights must be floats >= 0, not {weights}",
    )
    addresses = [a for a in (node.metadata_addr, node.chunk_addr) if a]
    _require(bool(addresses), f"node {node.name} has no address")
    for address in addresses:
        _require(
            is_address(address),
            f"node {node.name}: {address!r} is not a valid address: write tcp://HOST:PORT or"
            " unix:///PATH",
        )


def _validate_voters(m: MapContent) -> None:
    metadata = {node.number for node in m.nodes if node.metadata_addr}
    _require(
        isinstance(m.voters, tuple)
        and 1 <= len(m.voters) <= MAX_VOTERS
        and list(m.voters) == sorted(set(m.voters))
        and metadata.issuperset(m.voters),
        f"voters must be 1 to {MAX_VOTERS} metadata nodes, not {m.voters!r}",
    )


def _is_bytes(value: object, length: int) -> bool:
    return isinstance(value, bytes) and len(value) == length


def _show(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise ConfigError(message)

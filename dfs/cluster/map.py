"""The cluster map: the members of the cluster and the replicas of each partition.

A map is an immutable value with an epoch and the digest of its predecessor, so maps form a chain.
It *contains* one placement table per role, with `PARTITIONS` rows of N node numbers. A lookup is an
index operation, and floating-point differences cannot make two machines disagree. Each enabled
erasure coding scheme adds a stripe table (`erasure/stripes.py`), which moves together with the
chunks.

Replicas move from the old table A to the new table B in a `Transition` of a few epochs: `begin`,
then `advance` twice for metadata and `finish_chunks` for chunks. `changes/joint_quorum.py` decides
when each step is safe, and `mapformat.py` defines the encoding. Another `begin` amends a transition
(`changes/amendments.py`).

A *role* is METADATA or CHUNK, and the part of a transition that moves one role is its *side*. N is
the replication factor. The *voters* are the metadata nodes that agree on the next map. A removed
node is *banned*: its number and ID can never return. `MapContent` declares the stored fields.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from dfs.base.hashing import DIGEST_SIZE, PARTITIONS, digest, partition_of
from dfs.base.ids import NODE_BITS, Scheme
from dfs.cluster.address import nowhere
from dfs.cluster.changes.amendments import AmendmentMarks, move_chunks, move_metadata
from dfs.cluster.erasure.stripes import (
    first_table,
    irreplaceable,
    next_table,
    refusal,
    refusal_of_change,
)
from dfs.cluster.formats import NEWEST, founding_entry, founding_level
from dfs.cluster.mapformat import MAX_SCHEMES, MapContent, decode, encode, validate
from dfs.cluster.node import (
    CHUNK,
    METADATA,
    ROLES,
    ClusterNode,
    ReplicationParams,
    Row,
    StripeTable,
    Table,
    Transition,
)
from dfs.cluster.placement import Calibrated, Placer
from dfs.cluster.tables import candidates, differing, in_order, kept_weights, named_in, place, touch
from dfs.cluster.voting import first_voters, next_voters
from dfs.errors import ConfigError, Corrupt

__all__ = [
    "CHUNK",
    "METADATA",
    "ROLES",
    "ClusterMap",
    "ClusterNode",
    "ReplicationParams",
    "Row",
    "Transition",
]


OPERATOR = -1  # in `ClusterMap.banned`, instead of a node's number
FIRST_OPERATOR = bytes(16)  # id of the credential that a cluster is made with
# This entry of `banned` says that the founder chose fewer than three replicas. Like the operators,
# it has an unused node number, so that every release reads the map and passes the entry on.
CHOSEN_FACTOR = (-5, b"chosen n below 3")
# Positions in the pairs that have a value for each of `ROLES`, such as `ClusterMap.tables`.
# The index `role == CHUNK` selects the same positions.
OF_METADATA, OF_CHUNKS = 0, 1


@dataclass(frozen=True, slots=True, eq=False)
class ClusterMap(MapContent):
    """One version of the cluster map; get one from `create`, `decode` or a previous map."""

    n: int = field(init=False)
    w: int = field(init=False)
    digest: bytes = field(init=False, repr=False)
    marks: AmendmentMarks = field(init=False, repr=False)
    _encoded: bytes = field(init=False, repr=False)
    _by_number: dict[int, ClusterNode] = field(init=False, repr=False)
    _by_scheme: dict[Scheme, StripeTable] = field(init=False, repr=False)
    _changed_stripes: dict[Scheme, Row] = field(init=False, repr=False)
    # The remaining fields are caches, which are filled on first use. `_left` serves `old_replicas`.
    _changed: dict[str, Row] = field(init=False, repr=False, default_factory=dict)
    _left: dict[str, dict[int, Row]] = field(init=False, repr=False, default_factory=dict)
    _out: dict[str, Row] = field(init=False, repr=False, default_factory=dict)
    _hosts: dict[str, int] = field(init=False, repr=False, default_factory=dict)
    _preferences: dict[tuple[str, int], Row] = field(init=False, repr=False, default_factory=dict)
    _placers: dict[str, tuple[Placer, tuple[ClusterNode, ...]]] = field(
        init=False, repr=False, default_factory=dict
    )

    def __post_init__(self) -> None:
        """Validate everything and compute what look-ups need; raises `ConfigError`."""
        set_ = object.__setattr__
        set_(self, "n", self.params.n)
        set_(self, "w", self.params.w)
        set_(self, "_by_number", {node.number: node for node in self.nodes})
        validate(self)
        set_(self, "marks", AmendmentMarks.read(self.banned))
        set_(self, "_by_scheme", {table.scheme: table for table in self.stripes})
        set_(self, "_changed_stripes", {table.scheme: table.changed() for table in self.stripes})
        set_(self, "_encoded", encode(self))
        set_(self, "digest", self._encoded[-DIGEST_SIZE:])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ClusterMap) and self.digest == other.digest

    def __hash__(self) -> int:
        return hash(self.digest)

    # ------------------------------------------------------------------------------ making maps

    @classmethod
    def create(
        cls,
        cluster_id: bytes,
        nodes: Iterable[ClusterNode],
        *,
        params: ReplicationParams | None = None,
        voters: Sequence[int] | None = None,
        grow: bool = False,
    ) -> ClusterMap:
        """The first map (epoch 1) of a new cluster; raises `ConfigError` naming what is wrong.

        `params` default to three copies (fewer with fewer nodes), `voters` to at most seven
        metadata nodes. With `grow`, the default is always three copies, and a role with too few
        nodes has one copy on each until more nodes join. Given `params` never grow by themselves.
        """
        members = in_order(nodes)
        counts = [sum(node.weight(role) > 0 for node in members) for role in ROLES]
        default = ReplicationParams() if grow else ReplicationParams.for_nodes(max(1, min(counts)))
        chosen = (CHOSEN_FACTOR,) if params and params.n < ReplicationParams().n else ()
        params = params or default
        tables, calibrated = place(members, params, ((), ()), narrowest=(1, 1) if grow else None)
        return cls(
            epoch=1,
            prev_hash=bytes(DIGEST_SIZE),
            cluster_id=cluster_id,
            params=params,
            nodes=members,
            voters=first_voters(members, voters),
            banned=(*chosen, founding_entry(NEWEST)),
            tables=tables,
            changes=((1,) * PARTITIONS, (1,) * PARTITIONS),
            calibrated=calibrated,
        )

    def successor(
        self, nodes: Iterable[ClusterNode], *, voters: Sequence[int] | None = None
    ) -> ClusterMap:
        """The next map with other members and no transition; omitted nodes are banned.

        No data moves, so this is only for an empty cluster and for tests.
        """
        members = in_order(nodes)
        kept = {node.node_id for node in members}
        gone = tuple((x.number, x.node_id) for x in self.nodes if x.node_id not in kept)
        tables, calibrated = place(
            members, self.params, kept_weights(self.nodes, self.calibrated, members)
        )
        moved = [
            {p for p, (a, b) in enumerate(zip(old, new, strict=True)) if a != b}
            for old, new in zip(self.tables, tables, strict=True)
        ]
        stripes = self._next_stripes(members, tables[OF_CHUNKS])
        moved[OF_CHUNKS].update(*(table.changed() for table in stripes))
        return replace(
            self,
            epoch=self.epoch + 1,
            prev_hash=self.digest,
            nodes=members,
            voters=first_voters(members, voters),
            banned=AmendmentMarks().written_to(self.banned + gone),
            tables=tables,
            changes=(
                touch(self.changes[OF_METADATA], moved[OF_METADATA], self.epoch + 1),
                touch(self.changes[OF_CHUNKS], moved[OF_CHUNKS], self.epoch + 1),
            ),
            transition=None,
            calibrated=calibrated,
            stripes=_settled(stripes),
        )

    def with_scheme(self, scheme: Scheme, *, force: bool = False) -> ClusterMap:
        """The next map, with a stripe table for a new scheme; raises `ConfigError` with the reason.

        The scheme has no data yet, so this needs no transition, and may happen during one. With
        `force`, a cluster that cannot carry the scheme spreads its fragments as far as it can.
        """
        if scheme in self.schemes:
            raise ConfigError(f"erasure coding {scheme} is enabled already")
        if len(self.stripes) >= MAX_SCHEMES:
            raise ConfigError(
                f"a cluster can have {MAX_SCHEMES} erasure coding schemes: use one of"
                f" {', '.join(map(str, self.schemes))}, or disable one with `dfs cluster erasure`"
            )
        if not force:
            self.check_scheme(scheme)
        return self.with_stripes((*self.stripes, first_table(self.chunkservers(), scheme)))

    def without_scheme(self, scheme: Scheme) -> ClusterMap:
        """The next map, without the table of an unused scheme; `ConfigError` in a transition."""
        self._require_stable()
        return self.with_stripes(table for table in self.stripes if table.scheme != scheme)

    def check_scheme(self, scheme: Scheme) -> None:
        """Raise `ConfigError` if the failure domains cannot carry the scheme."""
        if reason := refusal(self.stripe_servers(scheme), scheme):
            out = ", ".join(map(self.name_of, self.out(CHUNK)))
            raise ConfigError(
                f"{reason}: {out and f'bring {out} back in, '}add hosts or disks, or choose a"
                " scheme with fewer data fragments"
            )

    def with_stripes(self, stripes: Iterable[StripeTable]) -> ClusterMap:
        """The next map, with these stripe tables and no other change."""
        ordered = tuple(sorted(stripes, key=lambda table: table.scheme))
        return replace(self, epoch=self.epoch + 1, prev_hash=self.digest, stripes=ordered)

    def with_operators(self, ids: Iterable[bytes]) -> ClusterMap:
        """The next map, in which only the operator credentials with these 16-byte IDs are valid.

        The IDs are stored in `banned` under an unused node number, so that older releases can read
        it.
        """
        other_entries = tuple((number, id_) for number, id_ in self.banned if number != OPERATOR)
        operators = tuple((OPERATOR, id_) for id_ in set(ids))
        return replace(
            self,
            epoch=self.epoch + 1,
            prev_hash=self.digest,
            banned=tuple(sorted(other_entries + operators)),
        )

    def begin(
        self,
        nodes: Iterable[ClusterNode],
        *,
        leaving: Iterable[int] | None = None,
        voters: Sequence[int] | None = None,
        out: tuple[Collection[int], Collection[int]] | None = None,
        bend: bool = True,
        params: ReplicationParams | None = None,
        origin: ClusterMap | None = None,
    ) -> ClusterMap:
        """The next map, which starts or redirects the transition to the placement for `nodes`.

        `nodes` are all future members. The nodes in `leaving` get weight 0, and the last step
        removes and bans them. A role whose replicas do not change is done at once. `voters` may
        differ from the current voters by one node, and defaults to `next_voters`. `out` lists the
        nodes that are out in each role. Like `leaving`, it defaults to the current ones. For
        `bend`, see `tables.place`. New `params` come from `growth.raised`. The placement stays
        close to that of `origin`, by default this map. Raises `ConfigError` for an invalid change.
        """
        if params not in (None, self.params):
            self._require_stable()
        origin = origin or self
        going = self.leaving if leaving is None else tuple(sorted(set(leaving)))
        members = self._members(nodes, going)
        if out is None:
            out = self.out(METADATA), self.out(CHUNK)
        kept = kept_weights(origin.nodes, origin.calibrated, members)
        widths = self.copies(METADATA), self.copies(CHUNK)
        params = params or self.params
        tables, calibrated = place(members, params, kept, out, bend=bend, narrowest=widths)
        if self.transition is not None and self._keeps_metadata(members, out[OF_METADATA]):
            # Recalibration alone must not restart the move of the metadata.
            weights = kept_weights(self.nodes, self.calibrated, members)[OF_METADATA]
            tables = (self.tables[OF_METADATA], tables[OF_CHUNKS])
            calibrated = (weights, calibrated[OF_CHUNKS])
        stripes = self._next_stripes(members, tables[OF_CHUNKS], origin)
        if voters is None:
            voters = next_voters(members, self.voters, going, out[OF_METADATA])
        elif len(set(voters) ^ set(self.voters)) > 1:
            raise ConfigError(
                f"voters change one per epoch: {sorted(voters)} differ from "
                f"{list(self.voters)} in more than one node; add or remove one"
            )
        return self.moved_to(
            members, going, tuple(sorted(voters)), tables, calibrated, stripes, params=params
        )

    def moved_to(
        self,
        nodes: tuple[ClusterNode, ...],
        leaving: Row,
        voters: Row,
        tables: tuple[Table, Table],
        calibrated: tuple[Calibrated, Calibrated],
        stripes: tuple[StripeTable, ...],
        *,
        params: ReplicationParams | None = None,
    ) -> ClusterMap:
        """The second half of `begin`, for a given placement. Voters repeat it to check a map."""
        metadata = move_metadata(self, tables[OF_METADATA])
        chunks = move_chunks(self, tables[OF_CHUNKS], stripes, leaving)
        leaving_voters = [v for v in self.voters if v in leaving]
        # If nothing moves, the transition would end at once; see `shift_voters`.
        if leaving_voters and not (metadata.old or chunks.old):
            names = ", ".join(self.node(v).name for v in leaving_voters)
            raise ConfigError(
                f"{names} still vote on the cluster map: drain these nodes first, then remove them"
            )
        return self._step(
            params=params,
            nodes=nodes,
            voters=voters,
            tables=tables,
            calibrated=calibrated,
            transition=Transition(metadata.phase, metadata.old, chunks.old, leaving),
            moved=[metadata.fenced, chunks.fenced],
            stripes=chunks.stripes,
            marks=AmendmentMarks(metadata.amended, chunks.interim),
        )

    def _keeps_metadata(self, members: Sequence[ClusterNode], out: Collection[int]) -> bool:
        """Whether the same nodes, with the same weights and domains, will store the metadata."""
        after = [x for x in members if x.weight(METADATA) > 0 and x.number not in out]
        before = named_in(self.tables[OF_METADATA], self.nodes)
        return candidates(after, METADATA) == candidates(before, METADATA)

    def _require_stable(self) -> None:
        if self.transition is not None:
            raise ConfigError(
                f"the cluster is changing already (epoch {self.epoch}): wait until "
                "`dfs cluster status` shows no transition, then try again"
            )

    def _next_stripes(
        self, members: Sequence[ClusterNode], rows: Table, origin: ClusterMap | None = None
    ) -> tuple[StripeTable, ...]:
        """The stripe tables for the servers of the next chunk table, `rows`."""
        servers = named_in(rows, members)
        tables = []
        out = [x for x in members if x.weight(CHUNK) > 0 and x not in servers]
        for scheme in self.schemes:
            start = origin if origin and scheme in origin.schemes else self
            table = start.stripes[start.schemes.index(scheme)]
            before = start.stripe_servers(scheme)
            kept = irreplaceable(table, servers, out)
            after = in_order([*servers, *(x for x in out if x.number in kept)])
            if reason := refusal_of_change(before, after, scheme):
                raise ConfigError(
                    f"this change would leave too few chunkservers: {reason}. Add a replacement in"
                    " the same change, or convert the volumes and run"
                    f" `dfs cluster erasure --disable {scheme}`"
                )
            tables.append(next_table(table, before, after, {x.number for x in out} - kept.keys()))
        return tuple(tables)

    def advance(self) -> ClusterMap:
        """The next map, with the metadata side one phase on: 1 -> 2 -> done.

        Whether that is safe is for `dfs.cluster.changes.joint_quorum` to say.  Raises `ConfigError`
        if the metadata side is not in transition.
        """
        transition = self.transition
        if transition is None or transition.metadata is None:
            raise ConfigError(f"no metadata is moving in epoch {self.epoch}: nothing to advance")
        if transition.phase == 1:
            after = replace(transition, phase=2)
        else:
            after = replace(transition, metadata=None)
        return self._onward(after, METADATA)

    def finish_chunks(self) -> ClusterMap:
        """The next map, with the chunk side done; raises `ConfigError` if it is not moving."""
        if self.transition is None or self.transition.chunk is None:
            raise ConfigError(f"no chunks are moving in epoch {self.epoch}: nothing to finish")
        return self._onward(replace(self.transition, chunk=None), CHUNK)

    def shift_voters(self) -> ClusterMap:
        """The next map, with one voter added or removed and no other change.

        Departing nodes may be wiped once the transition ends, so only remaining voters may choose
        its last map. This step is repeated until no departing node votes. Raises `ConfigError` if
        there is no such voter.
        """
        transition = self.transition
        if transition is None or not self.leaving_voters:
            raise ConfigError(f"no leaving node is a voter in epoch {self.epoch}")
        voters = next_voters(self.nodes, self.voters, transition.leaving, self.out(METADATA))
        if voters == self.voters:
            raise ConfigError("no remaining node can vote on the cluster map: add one first")
        return self._step(
            nodes=self.nodes,
            voters=voters,
            tables=self.tables,
            calibrated=self.calibrated,
            transition=transition,
            moved=[(), ()],
        )

    def step(self, role: str) -> ClusterMap:
        """The next step of a role's side: `advance` or `finish_chunks`, or voters first."""
        if self.ends_with(role) and self.leaving_voters:
            return self.shift_voters()
        return self.advance() if role == METADATA else self.finish_chunks()

    @property
    def founding_format(self) -> int:
        """The format level with which the cluster was created. An operator may have raised it."""
        return founding_level(self.banned)

    @property
    def has_chosen_factor(self) -> bool:
        """Whether the founder chose parameters other than the defaults, as far as the map can tell.

        Releases before 0.8 did not record that, so only unusual quorums reveal it in their maps.
        """
        return CHOSEN_FACTOR in self.banned or self.params != ReplicationParams.for_nodes(self.n)

    @property
    def leaving(self) -> Row:
        """The members that the present transition removes."""
        return () if self.transition is None else self.transition.leaving

    @property
    def interim_servers(self) -> frozenset[int]:
        """The chunkservers that may have data from a placement that an amendment has abandoned."""
        # COMPAT(0.3): its driver ends a change without clearing the marks.
        return self.marks.servers.intersection(self._by_number if self.phase(CHUNK) else ())

    def is_redirected(self, partition: int) -> bool:
        """Whether a partition's journals may be on, or on their way to, abandoned replicas."""
        return 0 < self.marks.epoch <= self.last_change(METADATA, partition)

    @property
    def leaving_voters(self) -> Row:
        """Voters that the present transition drops."""
        if self.transition is None:
            return ()
        return tuple(v for v in self.voters if v in self.transition.leaving)

    def ends_with(self, role: str) -> bool:
        """Whether the next step of `role` ends the transition."""
        t = self.transition
        if t is None:
            return False
        if role == METADATA:
            return t.chunk is None and t.metadata is not None and t.phase == 2
        return t.metadata is None and t.chunk is not None

    def _onward(self, after: Transition, role: str) -> ClusterMap:
        """The next map, in which the side of `role` has taken the step that leads to `after`."""
        if self.ends_with(role) and self.leaving_voters:
            names = ", ".join(self.node(v).name for v in self.leaving_voters)
            raise ConfigError(
                f"{names} still vote on the cluster map: they must stop being voters before they"
                " leave"
            )
        return self._step(
            nodes=self.nodes,
            voters=next_voters(self.nodes, self.voters, after.leaving, self.out(METADATA)),
            tables=self.tables,
            calibrated=self.calibrated,
            transition=after,
            moved=[self.moving(r) if r == role else () for r in ROLES],
            # The step clears the amendment marks of this role, and keeps those of the other.
            marks=AmendmentMarks(0, self.marks.servers)
            if role == METADATA
            else AmendmentMarks(self.marks.epoch),
        )

    def _step(
        self,
        *,
        nodes: tuple[ClusterNode, ...],
        voters: tuple[int, ...],
        tables: tuple[Table, Table],
        calibrated: tuple[Calibrated, Calibrated],
        transition: Transition,
        moved: Sequence[Iterable[int]],
        params: ReplicationParams | None = None,
        stripes: tuple[StripeTable, ...] = (),
        marks: AmendmentMarks | None = None,
    ) -> ClusterMap:
        """The map of the next epoch; it removes and bans departing nodes if both roles are done.

        `moved` has, for each role, the partitions whose `last_change` becomes the new epoch.
        Omitted `params`, `stripes` and `marks` stay as they are.
        """
        epoch = self.epoch + 1
        banned = self.banned if marks is None else marks.written_to(self.banned)
        stripes = stripes or self.stripes
        later: Transition | None = transition
        if transition.metadata is None and transition.chunk is None:
            gone = tuple((x.number, x.node_id) for x in nodes if x.number in transition.leaving)
            banned = tuple(sorted(banned + gone))
            nodes = tuple(x for x in nodes if x.number not in transition.leaving)
            later = None
        return ClusterMap(
            epoch=epoch,
            prev_hash=self.digest,
            cluster_id=self.cluster_id,
            params=params or self.params,
            nodes=nodes,
            voters=voters,
            banned=banned,
            tables=tables,
            changes=(
                touch(self.changes[OF_METADATA], moved[OF_METADATA], epoch),
                touch(self.changes[OF_CHUNKS], moved[OF_CHUNKS], epoch),
            ),
            transition=later,
            calibrated=calibrated,
            stripes=_settled(stripes) if transition.chunk is None else stripes,
        )

    def _members(self, nodes: Iterable[ClusterNode], leaving: Row) -> tuple[ClusterNode, ...]:
        """The members at the start of a change: `nodes`, and the departing nodes at weight 0."""
        listed = list(nodes)
        given = {node.number: node for node in listed}
        for number in leaving:
            node = given[number] if number in given else self.node(number)
            emptied = replace(node, metadata_weight=0.0, chunk_weight=0.0)
            listed = [x for x in listed if x.number != number] + [emptied]
        given = {node.number: node for node in listed}
        for before in self.nodes:
            after = given.get(before.number)
            if after is None:
                raise ConfigError(
                    f"node {before.name} is missing from the new members: remove it by name"
                )
            if after.node_id != before.node_id:
                raise ConfigError(
                    f"node number {before.number} is {before.name}, whose id cannot change: "
                    "replace it by a new node"
                )
            for role in ROLES:
                if before.address(role) and not after.address(role):
                    raise ConfigError(
                        f"node {before.name} cannot drop its {role} role while it is a member: "
                        "give it weight 0, or remove it"
                    )
        return in_order(listed)

    # ----------------------------------------------------------------------------------- bytes

    def encode(self) -> bytes:
        """The canonical bytes; computed once."""
        return self._encoded

    @classmethod
    def decode(cls, data: bytes | bytearray | memoryview) -> ClusterMap:
        """Decode and validate; raises `Corrupt`, or `WrongVersion` for a newer format."""
        data = bytes(data)
        try:
            found = cls(**decode(data))
        except (TypeError, ValueError, IndexError, AttributeError) as e:
            raise Corrupt(f"malformed cluster map: {e}") from e
        except ConfigError as e:
            raise Corrupt(f"inconsistent cluster map: {e}") from e
        if found.encode() != data:
            raise Corrupt("the cluster map is not in canonical form")
        return found

    # --------------------------------------------------------------------------------- look-ups

    @property
    def removed(self) -> tuple[tuple[int, bytes], ...]:
        """(number, node id) of the nodes that were removed."""
        return tuple((number, id_) for number, id_ in self.banned if number >= 0)

    @property
    def operators(self) -> frozenset[bytes]:
        """The IDs of the valid operator credentials."""
        good = frozenset(id_ for number, id_ in self.banned if number == OPERATOR)
        return good or frozenset((FIRST_OPERATOR,))

    def node(self, number: int) -> ClusterNode:
        """The member of that number; raises `ConfigError` if there is none."""
        try:
            return self._by_number[number]
        except KeyError:
            raise ConfigError(f"the map of epoch {self.epoch} has no node {number}") from None

    def name_of(self, number: int) -> str:
        """A node's name for messages, or its number if it is not a member."""
        node = self._by_number.get(number)
        return f"node {number}" if node is None else node.name

    def host_of(self, number: int) -> str | None:
        """The host of a member; None for a node that is not a member (any more)."""
        node = self._by_number.get(number)
        return None if node is None else node.host

    def number_for_new(self) -> int:
        """A number that no node has or had; raises `ConfigError` when all of them are used up."""
        numbers = [node.number for node in self.nodes] + [number for number, _ in self.banned]
        number = max(numbers) + 1
        if number >= 1 << NODE_BITS:
            raise ConfigError(
                f"all {1 << NODE_BITS} node numbers have been used: create a new cluster and copy"
                " the data to it"
            )
        return number

    def replicas(self, role: str, partition: int) -> Row:
        """Numbers of the N nodes that hold the partition; during a transition those of B."""
        return self.tables[role == CHUNK][partition]

    def copies(self, role: str) -> int:
        """The replicas per partition: N, or fewer until the cluster has enough nodes."""
        return len(self.tables[role == CHUNK][0])

    def out(self, role: str) -> Row:
        """The members that are *out*: they have a weight but no partitions; see README.md."""
        found = self._out.get(role)
        if found is None:
            used = set(chain.from_iterable(self.tables[role == CHUNK]))
            able = (node.number for node in self.nodes if node.weight(role) > 0)
            found = self._out[role] = tuple(number for number in able if number not in used)
        return found

    def count_hosts(self, role: str) -> int:
        """The number of hosts that store partitions of the role."""
        found = self._hosts.get(role)
        if found is None:
            used = set(chain.from_iterable(self.tables[role == CHUNK]))
            found = self._hosts[role] = len({self.node(number).host for number in used})
        return found

    def old_replicas(self, role: str, partition: int) -> Row:
        """The replicas in A if the role is in transition and they differ from B; otherwise ()."""
        left = self._left.get(role)
        if left is None:
            old = self._old(role)
            moved = () if old is None else differing(old, self.tables[role == CHUNK])
            left = self._left[role] = {} if old is None else {p: old[p] for p in moved}
        return left.get(partition, ())

    def write_sets(self, role: str, partition: int) -> tuple[Row, ...]:
        """The replica sets in each of which a write needs its quorum."""
        replicas = self.replicas(role, partition)
        if role == METADATA and (old := self.old_replicas(role, partition)):
            return old, replicas
        return (replicas,)

    def written_to(self, role: str, number: int) -> list[int]:
        """The partitions that have the node in one of their `write_sets`, in order."""
        new = self.tables[role == CHUNK]
        old = self._old(role) if role == METADATA else None
        return [
            p
            for p, (row, before) in enumerate(zip(new, old or new, strict=True))
            if number in row or number in before
        ]

    def read_replicas(self, role: str, partition: int) -> Row:
        """The replicas among which a read needs its quorum."""
        if self.phase(role) == 1 and (old := self.old_replicas(role, partition)):
            return old
        return self.replicas(role, partition)

    def phase(self, role: str) -> int:
        """0 = stable; metadata 1 or 2 while it is in transition, chunks 2."""
        if self._old(role) is None or self.transition is None:
            return 0
        return self.transition.phase if role == METADATA else 2

    def changed(self, role: str) -> Row:
        """The partitions whose replicas differ between A and B; () if the role is stable."""
        found = self._changed.get(role)
        if found is None:
            old = self._old(role)
            found = () if old is None else differing(old, self.tables[role == CHUNK])
            self._changed[role] = found
        return found

    def moving(self, role: str) -> Row:
        """The partitions in which replicas or fragments are moving."""
        stripes = self._changed_stripes.values() if role == CHUNK else ()
        return tuple(sorted(set(self.changed(role)).union(*stripes)))

    def chunkservers(self) -> tuple[ClusterNode, ...]:
        """The members that accept chunks: those that are neither drained nor out."""
        return named_in(self.tables[OF_CHUNKS], self.nodes)

    def stripe_servers(self, scheme: Scheme) -> tuple[ClusterNode, ...]:
        """The `chunkservers`, and the servers that are out but that the scheme cannot spare."""
        table = self._by_scheme.get(scheme)
        return named_in(self.tables[OF_CHUNKS] + (table.rows if table else ()), self.nodes)

    @property
    def schemes(self) -> tuple[Scheme, ...]:
        """The enabled erasure coding schemes."""
        return tuple(self._by_scheme)

    def fragment_homes(self, scheme: Scheme, partition: int) -> Row:
        """The server of each fragment (in B during a transition); () if the scheme is not enabled.

        The servers are distinct, unless there are too few after a forced recovery or a restore.
        """
        table = self._by_scheme.get(scheme)
        return () if table is None else table.rows[partition]

    def old_fragment_homes(self, scheme: Scheme, partition: int) -> Row:
        """The server of each fragment in A, if any of them differs from B; otherwise ()."""
        table = self._by_scheme.get(scheme)
        if table is None or table.old is None or table.old[partition] == table.rows[partition]:
            return ()
        return table.old[partition]

    def changed_stripes(self, scheme: Scheme) -> Row:
        """The partitions that have `old_fragment_homes`."""
        return self._changed_stripes.get(scheme, ())

    def preference(self, role: str, partition: int) -> Row:
        """The preference list: the replicas in B, then those in A, then the role's other nodes."""
        key = (role, partition)
        found = self._preferences.get(key)
        if found is None:
            found = self._preferences[key] = self._prefer(role, partition)
        return found

    def address(self, role: str, number: int) -> str:
        """The address at which a node serves `role`, or "" if it lacks the role.

        A node that is not a member gets an unreachable address, for callers that knew an older map.
        """
        node = self._by_number.get(number)
        return nowhere(number) if node is None else node.address(role)

    def last_change(self, role: str, partition: int) -> int:
        """The epoch in which the sets that the partition is read from or written to last changed.

        A request of an earlier epoch is refused: it may count copies in the wrong set.
        """
        return self.changes[role == CHUNK][partition]

    def volume_replicas(self, volume: bytes) -> Row:
        """The replicas of a volume's journal."""
        return self.replicas(METADATA, partition_of(digest(volume)))

    def _old(self, role: str) -> Table | None:
        return None if self.transition is None else self.transition.old(role)

    def _prefer(self, role: str, partition: int) -> Row:
        if role not in self._placers:
            members = tuple(node for node in self.nodes if node.address(role))
            weights = self.calibrated[role == CHUNK]
            self._placers[role] = (Placer(candidates(members, role, weights)), members)
        placer, members = self._placers[role]
        index = {node.number: i for i, node in enumerate(members)}
        replicas = self.replicas(role, partition)
        before = [x for x in self.old_replicas(role, partition) if x not in replicas]
        first = [index[number] for number in (*replicas, *before)]
        numbers = dict.fromkeys(members[i].number for i in placer.order(partition, first))
        # nodes that are being emptied may still hold something: they come last
        return (*numbers, *(node.number for node in members if node.number not in numbers))


def _settled(stripes: Iterable[StripeTable]) -> tuple[StripeTable, ...]:
    """The stripe tables without their old rows, as they are once no fragments move."""
    return tuple(replace(table, old=None) for table in stripes)

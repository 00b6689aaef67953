"""An operator's changes to the membership, as values, and the map that results from them.

Edits are staged, previewed (`change_plan.py`) and then applied together as one transition. On the
wire and on disk, an edit is a `dfs.base.codec` tuple that starts with its verb.

A *drained* node has weight 0. A node that is *out* keeps its weight, but has no partitions
(`mark_out.py`). A *leaving* node is removed when the transition ends. The address `nowhere` marks a
daemon of a leaving node as *lost*, so that the transition does not wait for it.
"""

from collections.abc import Collection, Sequence
from dataclasses import astuple, dataclass, replace
from typing import Any, NoReturn

from dfs.cluster.address import is_nowhere, nowhere
from dfs.cluster.changes.growth import MAX_RAISED, check_hosts, grown, raised
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap, ClusterNode, ReplicationParams
from dfs.errors import ConfigError, RemoteProtocolError


@dataclass(frozen=True, slots=True)
class NewNode:
    """A node to be added: the fields of `ClusterNode` except the number, which the map assigns."""

    node_id: bytes
    name: str
    zone: str
    rack: str
    host: str
    metadata_addr: str
    chunk_addr: str
    metadata_weight: float = 1.0
    chunk_weight: float = 1.0


@dataclass(frozen=True, slots=True)
class UnmeasuredNode(NewNode):
    """A new node whose chunk weight is provisional until the size of its disk is known."""


@dataclass(frozen=True, slots=True)
class Add:
    """Add a node and move its share of the data to it."""

    node: NewNode


@dataclass(frozen=True, slots=True)
class Drain:
    """Move all data off a node, which stays a member until it is removed or undrained."""

    name: str


@dataclass(frozen=True, slots=True)
class Undrain:
    """Give a drained node, or one that is out or being removed, its share of the data again.

    A `weight` of 0.0 keeps the node's weight, or uses the mean of the others if it has none.
    """

    name: str
    weight: float = 0.0


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove a live or dead node permanently: its data is re-replicated and its ID is banned."""

    name: str


@dataclass(frozen=True, slots=True)
class Replace:
    """Remove a node and add another, with a single data movement.

    The new node may reuse the old node's name and addresses. The old node then counts as dead.
    """

    old: str
    node: NewNode


@dataclass(frozen=True, slots=True)
class SetAddress:
    """Change a node's addresses without moving data; "" keeps an address."""

    name: str
    metadata_addr: str
    chunk_addr: str

    def lost_roles(self) -> list[str]:
        """The roles whose daemons this edit declares lost."""
        addresses = {METADATA: self.metadata_addr, CHUNK: self.chunk_addr}
        return [role for role, address in addresses.items() if is_nowhere(address)]


@dataclass(frozen=True, slots=True)
class SetWeight:
    """Change a node's capacity in one role."""

    name: str
    role: str
    weight: float
    by_size: bool = False  # as for an `UnmeasuredNode`


@dataclass(frozen=True, slots=True)
class SetDomains:
    """Change a node's failure domains; None keeps a label."""

    name: str
    zone: str | None
    rack: str | None
    host: str | None

    def labels(self) -> dict[str, str]:
        """The fields of `ClusterNode` that change."""
        given = {"zone": self.zone, "rack": self.rack, "host": self.host}
        return {field: label for field, label in given.items() if label is not None}


@dataclass(frozen=True, slots=True)
class SetCopies:
    """Set the replication factor of all metadata, and of file data without its own factor.

    The factor cannot fall. Naming the current one keeps the change's new hosts from raising it.
    """

    copies: int


Edit = Add | Drain | Undrain | Remove | Replace | SetAddress | SetWeight | SetDomains | SetCopies
_VERBS: dict[str, type[Edit]] = {
    "add": Add,
    "drain": Drain,
    "undrain": Undrain,
    "remove": Remove,
    "replace": Replace,
    "address": SetAddress,
    "weight": SetWeight,
    "place": SetDomains,
    "copies": SetCopies,
}
_NAMES = {verb: name for name, verb in _VERBS.items()}


def edit_fields(edit: Edit) -> tuple[object, ...]:
    """The edit as a `dfs.base.codec` value."""
    verb = _NAMES[type(edit)]
    fields = astuple(edit)
    # COMPAT(0.4): that release reads only edits without `by_size`.
    if isinstance(edit, SetWeight) and not edit.by_size:
        return verb, *fields[:-1]
    if isinstance(edit, Add | Replace) and isinstance(edit.node, UnmeasuredNode):
        return verb, *fields[:-1], (*fields[-1], True)
    return verb, *fields


def edit_from_fields(value: Any) -> Edit:
    """The edit of a decoded value; raises `RemoteProtocolError` if it is none."""
    try:
        name, *fields = value
        match name, fields:
            case ("add", [node]):
                return Add(_new_node(node))
            case ("replace", [str(old), node]):
                return Replace(old, _new_node(node))
            case (("drain" | "remove") as verb, [str(target)]):
                return Drain(target) if verb == "drain" else Remove(target)
            case ("undrain", [str(target), float(weight)]):
                return Undrain(target, weight)
            case ("address", [str(target), str(metadata), str(chunk)]):
                return SetAddress(target, metadata, chunk)
            case ("weight", [str(target), str(role), float(weight)]):
                return SetWeight(target, role, weight)
            case ("weight", [str(target), str(role), float(weight), True]):
                return SetWeight(target, role, weight, by_size=True)
            case ("copies", [int(copies)]):
                return SetCopies(copies)
            case ("place", [str(target), *labels]):
                if all(isinstance(label, str | None) for label in labels):
                    return SetDomains(target, *labels)
    except (TypeError, ValueError) as e:
        raise RemoteProtocolError(f"malformed change of the cluster: {e}") from e
    raise RemoteProtocolError(f"unknown change of the cluster: {value!r}")


def describe(edit: Edit) -> str:
    """The edit in a few words."""
    match edit:
        case Add(node):
            return f"add {node.name}"
        case Replace(old, node):
            return f"replace {old} by {node.name}"
        case SetAddress(name, metadata, chunk):
            addresses = " and ".join(filter(None, (metadata, chunk)))
            return f"declare {name} lost" if edit.lost_roles() else f"move {name} to {addresses}"
        case SetWeight(name, role, by_size=True):
            return f"set the {role} weight of {name} by the size of its disk"
        case SetWeight(name, role, weight):
            return f"set the {role} weight of {name} to {weight:g}"
        case SetDomains(name):
            labels = (f"{field} {label or '(none)'}" for field, label in edit.labels().items())
            return f"place {name} in {', '.join(labels)}"
        case SetCopies(copies):
            return f"set the replication factor to {copies}"
        case Drain(name) | Undrain(name) | Remove(name):
            return f"{_NAMES[type(edit)]} {name}"


def apply_edits(m: ClusterMap, edits: Sequence[Edit]) -> ClusterMap:
    """The map that starts or amends a transition; raises `ConfigError` for an invalid edit.

    The order matters only if one edit refers to the result of another.
    """
    if not edits:
        raise ConfigError("nothing to change: add, drain, remove or replace a node first")
    draft = _Draft(m)
    for edit in edits:
        draft.apply(edit)
    out = draft.out[METADATA], draft.out[CHUNK]
    new = m.begin(draft.nodes, leaving=draft.leaving, out=out, params=draft.params())
    if new.n > m.n:
        check_hosts(new)
    return new


def without_repetitions(staged: Sequence[Edit], edits: Sequence[Edit]) -> list[Edit]:
    """Omit the edits that are staged already, unless a later one has changed their node again.

    A command that has failed may have staged its edits, so its repetition must succeed.
    """
    wanted = [*map(_without_node_id, edits)]
    in_force: list[Edit] = []
    for edit in map(_without_node_id, staged):
        if edit not in wanted:
            in_force = [x for x in in_force if not _may_override(edit, x)]
        in_force.append(edit)
    return [edit for edit in edits if _without_node_id(edit) not in in_force]


def _without_node_id(edit: Edit) -> Edit:
    """Each run of a command draws another ID for a new node."""
    if isinstance(edit, Add | Replace):
        return replace(edit, node=replace(edit.node, node_id=b""))
    return edit


def _may_override(later: Edit, earlier: Edit) -> bool:
    if isinstance(later, Add | Replace) or isinstance(earlier, Add | Replace):
        return False
    if isinstance(later, SetCopies) or isinstance(earlier, SetCopies):
        return type(later) is type(earlier)
    if later.name != earlier.name:
        return False
    if isinstance(earlier, Remove):
        return isinstance(later, Undrain)
    weighs = Drain | Undrain | SetWeight
    if isinstance(later, weighs | Remove):
        return isinstance(earlier, weighs)
    return type(later) is type(earlier)


def admit_node(m: ClusterMap, new: NewNode) -> ClusterMap:
    """The next map, with a new member that is out and so has no data before it runs.

    Like any returning node, it gets its share after it has been up for a while. Raises
    `ConfigError`.
    """
    draft = _Draft(m)
    number = draft.add(new)
    out = {*m.out(METADATA), number}, {*m.out(CHUNK), number}
    return m.begin(draft.nodes, out=out, bend=False)


def declare_lost(node: ClusterNode, roles: Collection[str] = ROLES) -> SetAddress:
    """The edit after which nothing waits for these daemons of a leaving node (`lost_nodes.py`)."""
    metadata, chunk = (
        f"{nowhere(node.number)}/{role}" if role in roles and node.address(role) else ""
        for role in ROLES
    )
    return SetAddress(node.name, metadata, chunk)


def replacement_weights(m: ClusterMap, old: str) -> tuple[float, float]:
    """Metadata and chunk weight of a node that takes the place of `old`: the same capacity.

    For a node that is drained, in a role that it does not have, and if there is no such node: the
    mean of the others.
    """
    usual = [_usual(m.nodes, role) for role in ROLES]
    for node in m.nodes:
        if node.name == old and any(node.weight(role) for role in ROLES):
            return (
                node.metadata_weight if node.metadata_addr else usual[0],
                node.chunk_weight if node.chunk_addr else usual[1],
            )
    return usual[0], usual[1]


class _Draft:
    """The member list while the edits are applied in order."""

    def __init__(self, m: ClusterMap) -> None:
        self._map = m
        self._number = m.number_for_new()
        self._copies: int | None = None  # the factor that an edit has named
        self.nodes = list(m.nodes)
        self.leaving = list(m.leaving)
        self.out = {role: set(m.out(role)) for role in ROLES}
        self._moved = ""  # the name of the one node whose address these edits change

    def apply(self, edit: Edit) -> None:
        match edit:
            case Add(node):
                self.add(node)
            case Drain(name):
                at = self._find(name)
                node_now = self.nodes[at]
                if not any(node_now.weight(role) for role in ROLES):
                    raise ConfigError(f"node {name} is drained already")
                self.nodes[at] = replace(node_now, metadata_weight=0.0, chunk_weight=0.0)
            case Undrain(name, weight):
                self._undrain(name, weight)
            case Remove(name):
                self.leaving.append(self.nodes[self._find(name, departing=True)].number)
            case Replace(old, node):
                self._replace(old, node)
            case SetAddress(name, metadata, chunk):
                self._set_address(name, metadata, chunk)
            case SetWeight(name, role, weight):
                self._set_weight(name, role, weight)
            case SetDomains():
                self._set_domains(edit)
            case SetCopies(copies):
                self._copies = copies

    def params(self) -> ReplicationParams:
        """The replication parameters after the edits; raises `ConfigError`."""
        if self._copies is None:
            away = {*self.leaving, *self.out[METADATA], *self.out[CHUNK]}
            return grown(self._map, (node for node in self.nodes if node.number not in away))
        if self._copies == self._map.n < MAX_RAISED:
            return self._map.params
        return raised(self._map.params, self._copies)

    def _find(self, name: str, *, departing: bool = False) -> int:
        """The index of a node in `nodes`.

        With `departing`, the node may be one that the change under way is removing.
        """
        for at, node in enumerate(self.nodes):
            if node.name == name:
                if node.number in self.leaving and not (
                    departing and node.number in self._map.leaving
                ):
                    raise ConfigError(
                        f"node {name} is to be removed by another change: discard a staged one with"
                        " `dfs cluster node reset`, or turn one back with `dfs cluster cancel`"
                    )
                return at
        known = ", ".join(sorted(node.name for node in self.nodes))
        raise ConfigError(f"there is no node {name} in the cluster; its nodes are {known}")

    def add(self, new: NewNode) -> int:
        if any(node.name == new.name for node in self.nodes):
            raise ConfigError(f"there is a node {new.name} already: give the new one another name")
        if any(node_id == new.node_id for _, node_id in self._map.banned):
            raise ConfigError(
                f"node {new.name} has the id of a removed node, which is permanently banned: empty"
                " its data directories so that it gets a new id"
            )
        self.nodes.append(ClusterNode(self._number, *astuple(new)))
        self._number += 1
        return self._number - 1

    def _undrain(self, name: str, weight: float) -> None:
        at = self._find(name, departing=True)
        node = self.nodes[at]
        if any(is_nowhere(node.address(role)) for role in ROLES):
            raise ConfigError(f"node {name} was declared lost or replaced: add a new node instead")
        self.leaving = [number for number in self.leaving if number != node.number]
        weights = [node.weight(role) for role in ROLES]
        if any(weights):
            if not any(node.number in out for out in self.out.values()):
                raise ConfigError(f"node {name} is not drained: set its weight instead")
            for out in self.out.values():
                out.discard(node.number)
            if not weight:
                return
        given = [weight or _usual(self.nodes, role) for role in ROLES]
        self.nodes[at] = replace(node, metadata_weight=given[0], chunk_weight=given[1])

    def _replace(self, old: str, new: NewNode) -> None:
        at = self._find(old, departing=True)
        node = self.nodes[at]
        if node.name == new.name:
            node = replace(node, name=f"{node.name} (replaced {node.number})")
        if {node.metadata_addr, node.chunk_addr} & {new.metadata_addr, new.chunk_addr} - {""}:
            # the new process must never be taken for the old one, and so be counted twice
            lost = declare_lost(node)
            node = replace(node, metadata_addr=lost.metadata_addr, chunk_addr=lost.chunk_addr)
        self.nodes[at] = node
        self.leaving.append(node.number)
        self.add(new)

    def _set_address(self, name: str, metadata: str, chunk: str) -> None:
        at = self._find(name, departing=True)
        node = self.nodes[at]
        lost = is_nowhere(metadata) or is_nowhere(chunk)
        if not lost and self._moved not in ("", name):
            # A node with the old map learns the new one from the nodes that did not move. If
            # several moved at once, the two groups might never reach each other again.
            raise ConfigError(
                f"{self._moved} and {name} cannot change their addresses together: apply one"
                " change, and stage the other when that node answers again"
            )
        self._moved = self._moved if lost else name
        for role, address in zip(ROLES, (metadata, chunk), strict=True):
            if address and not node.address(role):
                raise ConfigError(f"node {name} has no role {role!r}")
        self.nodes[at] = replace(
            node,
            metadata_addr=metadata or node.metadata_addr,
            chunk_addr=chunk or node.chunk_addr,
        )

    def _set_domains(self, edit: SetDomains) -> None:
        if "" in (edit.zone, edit.host):
            raise ConfigError(f"the zone and the host of node {edit.name} cannot be empty")
        at = self._find(edit.name)
        node = self.nodes[at]
        rack = node.rack if edit.rack is None else edit.rack
        self.nodes[at] = replace(
            node, zone=edit.zone or node.zone, rack=rack, host=edit.host or node.host
        )

    def _set_weight(self, name: str, role: str, weight: float) -> None:
        at = self._find(name)
        node = self.nodes[at]
        if role not in ROLES or not node.address(role):
            raise ConfigError(f"node {name} has no role {role!r}")
        self.nodes[at] = (
            replace(node, metadata_weight=weight)
            if role == METADATA
            else replace(node, chunk_weight=weight)
        )


def _usual(nodes: Sequence[ClusterNode], role: str) -> float:
    """The mean weight of the nodes that have one in this role, or 1.0 if none has."""
    weights = [w for node in nodes if (w := node.weight(role)) > 0]
    return sum(weights) / len(weights) if weights else 1.0


def _new_node(fields: Any) -> NewNode:
    # `edit_fields` marks an `UnmeasuredNode` by appending True to the nine fields.
    new = UnmeasuredNode(*fields[:-1]) if fields[9:] == (True,) else NewNode(*fields)
    texts = (new.name, new.zone, new.rack, new.host, new.metadata_addr, new.chunk_addr)
    if (
        type(new.node_id) is not bytes
        or not all(type(x) is str for x in texts)
        or not all(type(x) is float for x in (new.metadata_weight, new.chunk_weight))
    ):
        _malformed(fields)
    return new


def _malformed(fields: object) -> NoReturn:
    raise RemoteProtocolError(f"malformed node: {fields!r}")

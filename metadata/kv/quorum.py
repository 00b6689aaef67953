"""Consistency levels and options of KV operations, and the quorums that follow from them.

A *requirement* is (members, total, homes). At least `total` copies are needed for these members.
`homes` of them must be on the members themselves, and the rest may be hints on fallbacks. An
operation has one requirement per replica set, or per zone of each set.

The numbers are those of Dynamo-style stores. A key has `n` replicas. A read needs `r` copies and a
write `w`, of which `pr` and `pw` must be on the replicas themselves. A *fallback* is another node,
which keeps a copy as a *hint* for a replica. A `Row` is a replica set, as a tuple of node numbers.
`quotas` are requirements, and have nothing to do with disk space.
"""

from collections.abc import Container, Hashable, Mapping

from dfs.cluster.keyspaces import LEVELS, LOCAL_QUORUM
from dfs.cluster.map import METADATA, ClusterMap, Row
from dfs.errors import InvalidArgument
from dfs.wire.methods.kv_rpc import KvRequestOptions

_NUMBERS = ("n", "r", "w", "pr", "pw")
_KNOWN = frozenset((*_NUMBERS, "level", "eventual", "request", "resent", "zone"))
REQUEST_SIZE = 16

Requirement = tuple[Row, int, int]  # members, copies in all, copies on members


class QuorumOptions:
    """The caller's options for an operation. None selects the level's or the cluster's default.

    Options with an equal `key` lead to equal plans.
    """

    __slots__ = ("eventual", "key", "level", "n", "pr", "pw", "r", "request", "resent", "w", "zone")

    def __init__(self, given: KvRequestOptions) -> None:
        unknown = [name for name in given if name not in _KNOWN]
        if unknown:
            raise InvalidArgument(
                f"unknown option {unknown[0]!r}; the options are {', '.join(sorted(_KNOWN))}"
            )
        level = given.get("level")
        if level is not None and level not in LEVELS:
            raise InvalidArgument(
                f"unknown consistency level {level!r}; the levels are {', '.join(LEVELS)}"
            )
        for name in _NUMBERS:
            value = given.get(name)
            if value is not None and (value.__class__ is not int or not 0 <= value <= 16):
                raise InvalidArgument(f"{name} must be a number of replicas, not {value!r}")
        request = given.get("request", b"")
        if request.__class__ is not bytes or len(request) not in (0, REQUEST_SIZE):
            raise InvalidArgument(f"a request id has {REQUEST_SIZE} bytes, not {request!r:.60}")
        if not isinstance(zone := given.get("zone"), str | None):
            raise InvalidArgument(f"a zone must be a name, not {zone!r:.60}")
        # The client's zone, or "" if it is in none. Only `local-quorum` depends on it.
        self.zone: str | None = zone if level == LOCAL_QUORUM else None
        self.level: str | None = level
        self.n: int | None = given.get("n")
        self.r: int | None = given.get("r")
        self.w: int | None = given.get("w")
        self.pr: int | None = given.get("pr")
        self.pw: int | None = given.get("pw")
        self.eventual = bool(given.get("eventual", False))
        self.request: bytes = request
        self.resent = bool(given.get("resent", False))  # an earlier attempt of the put may exist
        numbers = (self.n, self.r, self.w, self.pr, self.pw)
        self.key: Hashable = None  # the defaults
        if level is not None or self.eventual or numbers != (None,) * 5:
            self.key = (level, self.eventual, numbers, self.zone)


DEFAULTS = QuorumOptions({})


def defaults_with(request: bytes) -> QuorumOptions:
    """`QuorumOptions({"request": request})`, what almost every put has; `request` is a valid id."""
    options = QuorumOptions.__new__(QuorumOptions)
    options.level = options.n = options.r = options.w = options.pr = options.pw = None
    options.eventual = options.resent = False
    options.key = options.zone = None
    options.request = request
    return options


class QuorumPlan:
    """The replicas and requirements for operations on a partition, given a map and options.

    It is valid for all partitions with the same write sets.
    """

    __slots__ = ("epoch", "joint", "readers", "reads", "writers", "writes")

    def __init__(
        self, cluster_map: ClusterMap, me: int, partition: int, options: QuorumOptions = DEFAULTS
    ) -> None:
        """Plan for the coordinator `me`; raises `InvalidArgument` for impossible options."""
        params = cluster_map.params
        copies = params.n if options.n is None else options.n
        if not 1 <= copies <= params.n:
            raise InvalidArgument(f"n must be 1 to {params.n} in this cluster, not {copies}")
        self.epoch = cluster_map.epoch
        read_set = cluster_map.read_replicas(METADATA, partition)[:copies]
        write_sets = [row[:copies] for row in cluster_map.write_sets(METADATA, partition)]
        read = _read_numbers(options, copies, params.r, params.pw)
        write = _write_numbers(options, copies, params.w, params.pw)
        if not options.eventual and options.level != "one" and _by_numbers(options):
            _check_overlap(copies, read[0], write[0])
        zones = {node.number: node.zone for node in cluster_map.nodes}
        own = zones.get(me) if options.zone is None else options.zone  # COMPAT(0.4): none is sent

        def quotas(row: Row, total: int, homes: int, level: str | None) -> list[Requirement]:
            if not _by_numbers(options):  # a set has fewer than N replicas while a cluster grows
                total = min(total, len(row))
                homes = min(homes, len(row))
            return _quotas(row, level, total, homes, zones, own)

        # Numbers count over all replicas, so they also override a level that counts by zones.
        read_level = options.level if options.r is None and options.pr is None else None
        write_level = options.level if options.w is None and options.pw is None else None
        self.reads: tuple[Requirement, ...] = tuple(quotas(read_set, *read, read_level))
        self.writes: tuple[Requirement, ...] = tuple(
            quota for row in write_sets for quota in quotas(row, *write, write_level)
        )
        self.readers: Row = read_set
        self.writers: Row = tuple(dict.fromkeys(number for row in write_sets for number in row))
        self.joint = len(write_sets) > 1  # whether the partition is moving between replica sets


def satisfied(
    quotas: tuple[Requirement, ...], holders: Container[int], hinted: Container[int]
) -> bool:
    """Whether the copies on `holders` and the hints for `hinted` meet every requirement."""
    for members, total, homes in quotas:
        on_members = 0
        as_hints = 0
        for member in members:
            if member in holders:
                on_members += 1
            elif member in hinted:
                as_hints += 1
        if on_members < homes or on_members + as_hints < total:
            return False
    return True


def majority(count: int) -> int:
    """More than half."""
    return count // 2 + 1


def _by_numbers(options: QuorumOptions) -> bool:
    """Whether the caller has given `n`, `r` or `w` explicitly."""
    return not (options.n is None and options.r is None and options.w is None)


def _read_numbers(options: QuorumOptions, copies: int, default: int, pw: int) -> tuple[int, int]:
    """Return (r, pr). `default` and `pw` are the cluster's settings for r and pw."""
    level = options.level
    r = {None: min(default, copies), "one": 1, "all": copies}.get(level, majority(copies))
    pr = r if pw else 0
    if level == "one":
        pr = 0
    elif level is not None:
        pr = r
    if options.r is not None:
        r = options.r
        pr = min(pr, options.r)
    if options.pr is not None:
        pr = options.pr
    return _checked("r", "pr", r, pr, copies)


def _write_numbers(options: QuorumOptions, copies: int, w: int, pw: int) -> tuple[int, int]:
    """Return (w, pw). The arguments of those names are the cluster's settings."""
    level = options.level
    if level is None:
        w = min(w, copies)
        pw = min(pw, copies)
    else:
        w = {"one": 1, "all": copies}.get(level, majority(copies))
        pw = 0 if level == "one" else w
    if options.w is not None:
        w = options.w
        pw = min(pw, options.w)
    if options.pw is not None:
        pw = options.pw
    return _checked("w", "pw", w, pw, copies)


def _checked(name: str, primary: str, total: int, homes: int, copies: int) -> tuple[int, int]:
    if not 1 <= total <= copies:
        raise InvalidArgument(f"{name} must be 1 to n = {copies}, not {total}")
    if not 0 <= homes <= total:
        raise InvalidArgument(f"{primary} must be 0 to {name} = {total}, not {homes}")
    return total, homes


def _check_overlap(copies: int, r: int, w: int) -> None:
    if r + w <= copies:
        raise InvalidArgument(
            f"with n = {copies}, r = {r}, w = {w} a read can miss the latest write: r + w must be"
            " more than n; set the option `eventual` if that is intended"
        )


def _quotas(
    row: Row, level: str | None, total: int, homes: int, zones: Mapping[int, str], own: str | None
) -> list[Requirement]:
    """The requirements for one replica set. `own` is the zone that `local-quorum` uses."""
    if level not in ("local-quorum", "each-zone"):
        return [(row, total, homes)]
    groups: dict[str, list[int]] = {}
    for number in row:
        groups.setdefault(zones[number], []).append(number)
    if level == "local-quorum":
        if own not in groups:  # no replica in this zone: any majority of the set
            return [(row, majority(len(row)), majority(len(row)))]
        groups = {own: groups[own]}
    counts = [(tuple(members), majority(len(members))) for members in groups.values()]
    return [(members, count, count) for members, count in counts]

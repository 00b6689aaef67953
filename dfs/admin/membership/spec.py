"""The initial nodes of a cluster, generated from a count or read from a YAML or JSON file.

A file lists the nodes; everything but `name` and one address has a default:

    replication: {n: 3, w: 2, r: 2, pw: 2}
    nodes:
      - name: node1
        zone: a                        # default: that of the host's other nodes; if none of
                                       # them has one, the host; for a host's only node, its name
        rack: r1                       # default: that of the host's other nodes, or ""
        host: machine1                 # default: the host part of the address
        metadata_addr: tcp://10.0.0.1:7400   # or unix:///path; leave out for no metadata role
        chunk_addr: tcp://10.0.0.1:7401      # likewise
        metadata_weight: 1             # capacity in any unit
        chunk_weight: 1
        number: 1                      # default: its place in the list
        disks:                         # one chunkserver for each, from the port of chunk_addr on
          - /srv/disk1                 # with the weight chunk_weight
          - {path: /srv/disk2, weight: 2}

Values are read as text: `zone: no` and `rack: 010` mean "no" and "010".
"""

import dataclasses
import itertools
import math
import os
import secrets
import unicodedata
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from dfs.admin.document import read_document
from dfs.admin.local import check_name
from dfs.admin.storage.disk_paths import check_distinct
from dfs.base.sizes import MAX_DIGITS
from dfs.cluster.address import is_address
from dfs.cluster.disks import disk_name
from dfs.cluster.domains import inherit_domains
from dfs.cluster.map import ClusterNode, ReplicationParams
from dfs.cluster.mapformat import validate_members
from dfs.errors import ConfigError

_FIELDS = {field.name for field in dataclasses.fields(ClusterNode)} - {"node_id"} | {"disks"}
SHOWN = 60  # characters of a value in a message


class ClusterLayout(NamedTuple):
    """The contents of a node list."""

    members: list[ClusterNode]
    params: ReplicationParams | None
    disks: dict[str, Path]  # the path of each member that is a disk, on its machine


def local_nodes(
    count: int, zones: int, base_port: int, address: str | None = None, disks: int = 0
) -> list[ClusterNode]:
    """Describe `count` nodes in `zones` zones, each with two ports from `base_port` upwards.

    They listen on `address`, or on loopback. Each gets its own host name, so that the cluster
    behaves like one with many machines. With `disks`, a node has a chunkserver and a port per disk.
    """
    ports = 1 + max(disks, 1)
    if not (base_port >= 1 and base_port + ports * count <= 65536):
        raise ConfigError(
            f"{ports * count} ports starting at {base_port} are outside the valid port range"
        )
    at = f"tcp://{address or '127.0.0.1'}"
    if address and ":" in address:
        at = f"tcp://[{address.strip('[]')}]"
    nodes = [
        ClusterNode(
            number=i + 1,
            node_id=secrets.token_bytes(16),
            name=f"node{i + 1}",
            zone=f"zone{i % zones + 1}",
            rack="",
            host=f"host{i + 1}",
            metadata_addr=f"{at}:{base_port + ports * i}",
            chunk_addr=f"{at}:{base_port + ports * i + 1}",
        )
        for i in range(count)
    ]
    return with_disks(nodes, {node.name: [1.0] * disks for node in nodes})


def with_disks(
    nodes: Sequence[ClusterNode], weights: Mapping[str, Sequence[float]]
) -> list[ClusterNode]:
    """Replace the chunkserver of each node by one member per disk. Raises `ConfigError`.

    `weights` has the weight of each disk, by node name. The disks listen on consecutive ports, from
    that of the node's chunkserver upwards.
    """
    members = []
    numbers = itertools.count(max(node.number for node in nodes) + 1)
    for node in nodes:
        disks = weights.get(node.name)
        if not disks:
            members.append(node)
            continue
        at, _, port = node.chunk_addr.rpartition(":")
        if not at.startswith("tcp://") or int(port) + len(disks) > 65536:
            raise ConfigError(
                f"node {node.name} has disks, so its chunk_addr must be tcp://HOST:PORT with the "
                f"first of {len(disks)} consecutive ports"
            )
        if node.metadata_addr:
            members.append(dataclasses.replace(node, chunk_addr=""))
        members += [
            dataclasses.replace(
                node,
                number=next(numbers),
                node_id=secrets.token_bytes(16),
                name=disk_name(node.name, i + 1),
                metadata_addr="",
                chunk_addr=f"{at}:{int(port) + i}",
                chunk_weight=weight,
            )
            for i, weight in enumerate(disks)
        ]
    return members


def read_spec(path: Path) -> tuple[list[ClusterNode], ReplicationParams | None]:
    """Read the nodes, with fresh IDs, and the replication parameters. Raises `ConfigError`."""
    return read_layout(path)[:2]


def read_layout(path: Path) -> ClusterLayout:
    """Read a node list, and give the members fresh IDs. Raises `ConfigError`.

    The members are validated here, so that every command reports the same errors.
    """
    spec = read_document(path)
    if not isinstance(spec, dict) or not isinstance(spec.get("nodes"), list) or not spec["nodes"]:
        raise ConfigError(f"{path}: there must be a list `nodes`")
    unknown = set(spec) - {"nodes", "replication"}
    if unknown:
        raise ConfigError(
            f"{path}: unknown {_words(unknown)}; the known keys are nodes, replication"
        )
    params = None
    if spec.get("replication") is not None:
        params = _params(f"{path}: replication", spec["replication"])
    nodes = _with_domains([_node(path, i, fields) for i, fields in enumerate(spec["nodes"], 1)])
    disks = {
        node.name: _disks(f"{path}, node {node.name}: disks", fields.get("disks"), node)
        for node, fields in zip(nodes, spec["nodes"], strict=True)
    }
    paths = {
        disk_name(name, i): place
        for name, listed in disks.items()
        for i, (place, _) in enumerate(listed, 1)
    }
    try:
        nodes = with_disks(nodes, {name: [w for _, w in listed] for name, listed in disks.items()})
        validate_members(
            sorted(nodes, key=lambda node: node.number), params or ReplicationParams(1, 1, 1, 1)
        )
        for host in sorted({node.host for node in nodes}):
            check_distinct(paths[x.name] for x in nodes if x.host == host and x.name in paths)
    except ConfigError as e:
        raise ConfigError(f"{path}: {e}") from e
    return ClusterLayout(nodes, params, paths)


def _disks(where: str, listed: object, node: ClusterNode) -> list[tuple[Path, float]]:
    """Return the path and weight of each disk of a node."""
    if listed is None:
        return []
    if not isinstance(listed, list) or not listed:
        raise ConfigError(f"{where} must be a list of directories, not {_short(listed)}")
    found = []
    for entry in listed:
        fields = entry if isinstance(entry, dict) else {"path": entry}
        if unknown := set(fields) - {"path", "weight"}:
            raise ConfigError(
                f"{where}: unknown {_words(unknown)}; the known keys are path, weight"
            )
        path = fields.get("path")
        if not (isinstance(path, str) and path.startswith("/") and path.isprintable()):
            raise ConfigError(f"{where}: a disk needs an absolute path, not {_short(path)}")
        weight = _weight(f"{where}: weight", fields.get("weight", node.chunk_weight))
        found.append((Path(os.path.normpath(path)), weight))
    return found


def _with_domains(nodes: list[ClusterNode]) -> list[ClusterNode]:
    """Fill in the zones and racks that the file leaves out, so that no host is split."""
    on_host: dict[str, list[ClusterNode]] = {}
    for node in sorted(nodes, key=lambda node: (not node.zone, not node.rack)):
        on_host.setdefault(node.host, []).append(node)  # the most fully labelled ones first
    filled = []
    for node in nodes:
        others = on_host[node.host]
        zone, rack = inherit_domains(others, node.host, node.zone, node.rack)
        zone = zone or (node.host if len(others) > 1 else node.name)
        filled.append(dataclasses.replace(node, zone=zone, rack=rack))
    return filled


def _params(where: str, fields: object) -> ReplicationParams:
    known = {field.name for field in dataclasses.fields(ReplicationParams)}
    if not isinstance(fields, dict) or set(fields) - known:
        raise ConfigError(f"{where} takes n, w, r and pw, not {_short(fields)}")
    given = {name: value for name, value in fields.items() if value is not None}
    return ReplicationParams(
        **{name: _whole(f"{where}: {name}", value) for name, value in given.items()}
    )


def _node(path: Path, position: int, fields: object) -> ClusterNode:
    where = f"{path}, node {position}"
    if not isinstance(fields, dict) or not fields.get("name"):
        raise ConfigError(f"{where}: a node needs a name")
    unknown = set(fields) - _FIELDS
    if unknown:
        raise ConfigError(
            f"{where}: unknown {_words(unknown)}; the known keys are {_words(_FIELDS)}"
        )
    given = {name: value for name, value in fields.items() if value is not None}

    def text(field: str, default: str) -> str:
        return _text(f"{where}: {field}", given[field]) if field in given else default

    def weight(field: str) -> float:
        return _weight(f"{where}: {field}", given[field]) if field in given else 1.0

    name = text("name", "")
    try:
        check_name(name)
    except ConfigError as e:
        raise ConfigError(f"{where}: {e}") from e
    metadata, chunk = (
        _address(f"{where}: {field}", text(field, "")) for field in ("metadata_addr", "chunk_addr")
    )
    return ClusterNode(
        number=_whole(f"{where}: number", given.get("number", position)),
        node_id=secrets.token_bytes(16),
        name=name,
        zone=text("zone", ""),
        rack=text("rack", ""),
        host=text("host", _host(metadata or chunk)),
        metadata_addr=metadata,
        chunk_addr=chunk,
        metadata_weight=weight("metadata_weight"),
        chunk_weight=weight("chunk_weight"),
    )


def _text(where: str, value: object) -> str:
    """Return a value as text, without surrounding blanks and in Unicode normal form C."""
    if isinstance(value, bool):
        raise ConfigError(f"{where} must be text, not {str(value).lower()}: put it in quotes")
    if not isinstance(value, str | int | float):
        raise ConfigError(f"{where} must be text, not {_short(value)}")
    return unicodedata.normalize("NFC", str(value).strip())


def _whole(where: str, value: object) -> int:
    text = _text(where, value)
    if "." in text:
        text = text.rstrip("0").removesuffix(".")  # a spreadsheet writes 3.0
    if not text.isdecimal():
        raise ConfigError(f"{where} must be a whole number, not {_short(value)}")
    if len(text) > MAX_DIGITS:
        raise ConfigError(f"{where} has more than {MAX_DIGITS} digits: write a smaller number")
    return int(text)


def _weight(where: str, value: object) -> float:
    text = _text(where, value)
    try:
        weight = float("nan" if "_" in text else text)
    except ValueError:
        weight = math.nan
    if not 0 <= weight < math.inf:
        raise ConfigError(f"{where} must be a number such as 1 or 2.5, not {_short(value)}")
    return weight


def _address(where: str, text: str) -> str:
    address = text if not text or "://" in text else f"tcp://{text}"
    if address and not is_address(address):
        raise ConfigError(f"{where} must be tcp://HOST:PORT or unix:///PATH, not {_short(text)}")
    return address


def _host(address: str) -> str:
    return address.removeprefix("tcp://").rpartition(":")[0]


def _words(names: set[str]) -> str:
    return ", ".join(sorted(map(str, names)))


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= SHOWN else f"{text[:SHOWN]}..."

"""Connecting to a cluster, from a cluster file or from seed addresses.

A `ClusterRef` names a cluster. `connect` turns it into a `Cluster`, which holds the RPC endpoint,
the newest map and the blob client. The endpoint owns all network connections.
"""

import contextlib
import json
import os
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random, SystemRandom
from types import MappingProxyType
from typing import Protocol

import trio

from dfs.auth.credentials import Credential, revocation_reason
from dfs.auth.local_trust import LocalTrust
from dfs.base.clock import Clock, SystemClock
from dfs.client.cluster.locality import is_here
from dfs.cluster.map import METADATA, ClusterMap, ClusterNode
from dfs.env import Rpc
from dfs.errors import HOW_TO_START, ConfigError, DfsError, Forbidden, Unreachable, WrongCluster
from dfs.rpc import calls
from dfs.rpc.blobs import BlobClient
from dfs.rpc.endpoint import RpcEndpoint
from dfs.rpc.grant_cache import UNKNOWN
from dfs.rpc.hedging import first_answer
from dfs.rpc.mapkeeper import MapKeeper
from dfs.rpc.peers import AVOIDED, PeerRecords, peers_of
from dfs.system import inputs
from dfs.system.usertext import split_pem
from dfs.wire.methods import map_rpc

FILE_FORMAT = 1
CLUSTER_ID_SIZE = 16
SEED_TIMEOUT = 6.0  # seconds to wait for a seed's reply


@dataclass(frozen=True, slots=True)
class ClusterRef:
    """Names a cluster by its ID (16 bytes, or empty if unknown) and its seed addresses.

    `owner` is the UID that owns the cluster file, whose local daemons are trusted. `credential`
    authenticates this client to other machines.
    """

    seeds: tuple[str, ...]
    cluster_id: bytes = b""
    owner: int = field(default=0, compare=False)
    credential: Credential | None = field(default=None, compare=False, repr=False)

    @classmethod
    def load(cls, path: str | Path) -> ClusterRef:
        """Read a `cluster.json`; raises `ConfigError` that says what is wrong with it."""
        path = Path(path)
        try:
            with path.open("rb") as file:
                content = inputs.read_open(file, path, inputs.CLUSTER_FILE)
                text, pem = split_pem(content, f"cluster file {path}")
                if not text:
                    raise ConfigError(
                        f"cluster file {path} "
                        + ("lacks its first line, which lists the addresses" if pem else "is empty")
                        + ": copy it from a machine where it works"
                    )
                value = json.loads(text)
                owner = os.fstat(file.fileno()).st_uid
        except FileNotFoundError:
            raise ConfigError(
                f"cluster file {path} does not exist; create one with `dfs cluster init`, or"
                " select another with --cluster or DFS_CLUSTER"
            ) from None
        except OSError as e:
            raise ConfigError(f"cluster file {path} cannot be read: {e.strerror}") from e
        except RecursionError:
            raise inputs.too_deep(f"cluster file {path}") from None
        except ValueError as e:
            raise ConfigError(
                f"cluster file {path} is damaged: {e}; copy it from a machine where it works"
            ) from e
        try:
            if value["format"] not in (FILE_FORMAT, str(FILE_FORMAT)):
                raise ConfigError(
                    f"cluster file {path} has format {value['format']!r}; this version reads"
                    f" {FILE_FORMAT}: upgrade dfs"
                )
            given = value["seeds"]
            if not isinstance(given, list) or not all(isinstance(seed, str) for seed in given):
                raise ConfigError(f"cluster file {path}: `seeds` must be a list of addresses")
            seeds = tuple(given)
            cluster_id = bytes.fromhex(value["cluster_id"])
        except (KeyError, TypeError, ValueError) as e:
            why = f"{e} is missing" if isinstance(e, KeyError) else e
            raise ConfigError(
                f"{path} is not a cluster file ({why}): `dfs cluster init` makes one"
            ) from e
        if len(cluster_id) != CLUSTER_ID_SIZE:
            raise ConfigError(
                f"cluster file {path}: `cluster_id` must be {2 * CLUSTER_ID_SIZE} hex digits"
            )
        if not seeds:
            raise ConfigError(f"cluster file {path} names no seeds")
        # A user's file includes the credential (`dfs user add`).
        credential = Credential(path, everywhere=True) if pem else Credential.beside(path)
        return cls(seeds, cluster_id, owner, credential)


class BlobSource(Protocol):
    """What a session needs of `dfs.rpc.blobs.BlobClient`."""

    async def get_many(self, hashes: Sequence[bytes], *, timeout: float = 10) -> dict[bytes, bytes]:
        """Return verified blobs by hash. Raises an error if no replica has one of them."""
        ...

    async def put_many(self, blobs: Sequence[bytes], *, timeout: float = 10) -> list[bytes]:
        """Store each blob on W replicas, and return their hashes."""
        ...


class Cluster:
    """A live connection to a cluster, shared by every session of a process."""

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        blobs: BlobSource,
        clock: Clock,
        random: Random,
        *,
        seeds: tuple[str, ...] = (),
        set_map: Callable[[ClusterMap], None] | None = None,
        is_here: Callable[[ClusterNode], bool] = is_here,
    ) -> None:
        """Assemble a cluster from its parts. `connect` passes real ones, and tests pass fakes.

        If `get_map` is a `MapKeeper`, it learns newer maps by itself. Otherwise `set_map` receives
        those that `refresh_map` finds. `is_here` says whether a node runs on this machine.
        """
        self.rpc = rpc
        self.get_map = get_map
        self.blobs = blobs
        self.clock = clock
        self.random = random
        self.is_here = is_here
        self.accepts_format_6 = False  # until `require_format_6` has learned it
        self._seeds = seeds
        self._set_map = set_map

    @property
    def silent(self) -> Mapping[int, float]:
        """COMPAT(0.1): the monotonic time until which each unresponsive node is asked last."""
        nodes = peers_of(self.rpc, self.clock)
        avoided = [n.number for n in self.get_map().nodes if nodes.avoids(METADATA, n.number)]
        return MappingProxyType({n: nodes.failed_at(METADATA, n) + AVOIDED for n in avoided})

    def learn(self, error: DfsError) -> bool:
        """Adopt the map in a `StaleEpoch`. Return whether it is newer, so that a retry can work."""
        keeper = self.get_map
        return isinstance(keeper, MapKeeper) and keeper.learn(error)

    async def refresh_map(self, first: str = "") -> None:
        """Ask for a newer map, starting at `first`. Keep the old map if no node answers."""
        keeper = self.get_map
        if self._set_map is None and not isinstance(keeper, MapKeeper):
            return
        known = self.get_map()
        addresses = [first] if first else []
        addresses += [n.metadata_addr for n in known.nodes if n.metadata_addr]
        with contextlib.suppress(Unreachable):
            silence = peers_of(self.rpc, self.clock)
            newest = await load_map(self.rpc, (*addresses, *self._seeds), silence)
            if isinstance(keeper, MapKeeper):
                keeper.offer(newest)
            elif self._set_map is not None and newest.epoch > known.epoch:
                self._set_map(newest)


async def load_map(
    rpc: Rpc, seeds: tuple[str, ...], silence: PeerRecords | None = None
) -> ClusterMap:
    """Return the map of the first seed that answers, and note failed nodes in `silence`.

    Raises `Unreachable` if none answers, `WrongCluster` if all belong to another cluster, and
    `Forbidden` if authentication fails in either direction.
    """
    failures: dict[str, DfsError] = {}

    async def ask(seed: str) -> ClusterMap:
        reply, _ = await calls.call(
            rpc, seed, map_rpc.GET, map_rpc.MapGetRequest(), timeout=SEED_TIMEOUT
        )
        return ClusterMap.decode(reply.map)

    found = await first_answer(dict.fromkeys(seeds), ask, failures)
    if found is None:
        strangers = [e for e in failures.values() if isinstance(e, WrongCluster)]
        if strangers and len(strangers) == len(failures):
            raise WrongCluster(str(strangers[0]), *strangers[0].details)
        refused = next(
            (e for e in failures.values() if isinstance(e, Forbidden) or UNKNOWN in e.details), None
        )
        if refused is not None:
            raise refused
        reasons = "; ".join(f"{seed}: {why}" for seed, why in failures.items()) or "no seeds given"
        raise Unreachable(
            f"no node of the cluster answers ({reasons}); start the daemons with {HOW_TO_START}"
        )
    if silence is not None and failures:
        for node in found[1].nodes:
            if node.metadata_addr in failures:
                silence.failed(METADATA, node.number)
    return found[1]


async def _first_map(
    rpc: Rpc, seeds: tuple[str, ...], silence: PeerRecords, known: ClusterMap | None
) -> ClusterMap:
    try:
        loaded = await load_map(rpc, seeds, silence)
    except Unreachable, WrongCluster:
        if known is None:
            raise
        return known
    return loaded if known is None or loaded.epoch >= known.epoch else known


@contextlib.asynccontextmanager
async def connect(
    ref: ClusterRef,
    *,
    name: str = "client",
    clock: Clock | None = None,
    random: Random | None = None,
    known: ClusterMap | None = None,
) -> AsyncIterator[Cluster]:
    """Connect to a cluster for the length of the block.

    Raises `Unreachable` when all seeds are dead, `WrongCluster` when they belong to another
    cluster.  An error raised inside the block leaves it as it is, not wrapped in a group.
    With a `known` map, the connection succeeds in both cases and starts with that map.
    """
    clock = clock or SystemClock()
    random = random or SystemRandom()
    keepers: list[MapKeeper] = []  # one, once a map is known
    rpc = RpcEndpoint(
        cluster_id=ref.cluster_id,
        name=name,
        clock=clock,
        random=random,
        epoch=lambda: keepers[0].current.epoch if keepers else 0,
        trust=LocalTrust.of_servers(ref.owner),
        credential=ref.credential,
        welcome=lambda peer: revocation_reason(keepers[0].current, peer) if keepers else "",
    )
    error: BaseException | None = None
    async with trio.open_nursery() as nursery:
        await nursery.start(rpc.run)
        try:
            first = await _first_map(rpc, ref.seeds, peers_of(rpc, clock), known)
            keeper = MapKeeper(first, rpc=rpc, clock=clock, random=random, seeds=ref.seeds)
            keepers.append(keeper)
            rpc.review()  # the seeds were reached before any revocation was known
            keeper.subscribe(lambda _old, _new: rpc.review())
            blobs = BlobClient(rpc, keeper, clock)
            yield Cluster(rpc, keeper, blobs, clock, random, seeds=ref.seeds)
        except trio.Cancelled:
            raise
        except BaseException as e:
            error = e
        nursery.cancel_scope.cancel()
    if error is not None:
        raise error

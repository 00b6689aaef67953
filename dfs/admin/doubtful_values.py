"""Lists and resolves the values that metadata nodes keep because they may have been deleted."""

from collections.abc import AsyncIterator, Callable, Collection
from pathlib import Path
from typing import NamedTuple

from dfs.admin.node_queries import metadata_addresses
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.errors import DfsError, Forbidden, UnknownMethod
from dfs.rpc import calls
from dfs.wire.methods import hints_rpc

TIMEOUT = 10.0  # seconds for one page


class LocatedDoubtfulValue(hints_rpc.DoubtfulValueReport):
    """A doubtful value, and the name of the node that keeps it."""

    node: str


class DoubtfulOutcome(NamedTuple):
    """The IDs of the resolved values, and the errors of silent nodes."""

    done: set[bytes]
    refused: set[bytes]  # the cluster's own records, which cannot be restored
    errors: list[str]


async def _pages(
    cluster: Cluster, name: str | None, errors: list[str]
) -> AsyncIterator[tuple[str, str, tuple[hints_rpc.DoubtfulValueReport, ...]]]:
    """Yield (node, address, values). A node that fails adds a message to `errors`."""
    for node, address in metadata_addresses(cluster.get_map(), name).items():
        after = b""
        while True:
            try:
                reply, _ = await calls.call(
                    cluster.rpc,
                    address,
                    hints_rpc.DOUBTFUL,
                    hints_rpc.HintsDoubtfulRequest(after),
                    timeout=TIMEOUT,
                )
            except UnknownMethod:  # COMPAT(0.4): its nodes keep no such values
                break
            except Forbidden:
                raise
            except DfsError as e:
                errors.append(f"{node}: {e}")
                break
            page = reply.values
            if not page:
                break
            after = page[-1]["id"]
            yield node, address, page


async def list_doubtful(
    file: Path, name: str | None, show: Callable[[LocatedDoubtfulValue], None]
) -> list[str]:
    """Pass each value of one node or of all to `show`, and return the errors of silent nodes."""
    errors: list[str] = []
    async with reached(file) as cluster:
        async for node, _, page in _pages(cluster, name, errors):
            for value in page:
                show({"node": node, **value})
    return errors


async def resolve_doubtful(
    file: Path, ids: Collection[bytes] | None, restore: bool
) -> DoubtfulOutcome:
    """Restore or discard some values (None: all).

    A value that several nodes keep is restored once, and removed from all of them.
    """
    done: set[bytes] = set()
    refused: set[bytes] = set()
    errors: list[str] = []
    async with reached(file) as cluster:
        async for _, address, page in _pages(cluster, None, errors):
            chosen = {value["id"] for value in page if ids is None or value["id"] in ids}
            if restore:
                refused |= chosen & {value["id"] for value in page if value["type"] == "system"}
                chosen -= refused
            for some, is_first in ((chosen - done, True), (chosen & done, False)):
                if some:
                    request = hints_rpc.HintsResolveRequest(
                        ids=tuple(sorted(some)), restore=restore and is_first
                    )
                    await calls.call(
                        cluster.rpc, address, hints_rpc.RESOLVE, request, timeout=TIMEOUT
                    )
            done |= chosen
    return DoubtfulOutcome(done, refused, errors)

"""All declarations of `dfs.wire.methods` by name, and the tables and page derived from them.

`python -m dfs.wire.catalogue` generates docs/reference/rpc.md.
"""

import sys
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from dfs.system.vfs import pathcheck
from dfs.wire import reference
from dfs.wire.arguments import RpcMethod, checker
from dfs.wire.message_format import UnnamedFormat, WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import (
    auth_rpc,
    blob_rpc,
    chunk_rpc,
    gc_rpc,
    geo_rpc,
    hints_rpc,
    intent_rpc,
    journal_rpc,
    kv_rpc,
    lease_rpc,
    lock_rpc,
    lsm_rpc,
    map_rpc,
    node_rpc,
    reg_rpc,
    session_rpc,
    sums_rpc,
    sync_rpc,
    tomb_rpc,
    volume_rpc,
    watch_rpc,
)


class _Section(NamedTuple):
    """A section of the reference, with the modules that declare its methods."""

    title: str
    modules: list[ModuleType]
    introduction: str = ""

    def methods(self) -> list[Method[Any, Any]]:
        values = (value for module in self.modules for value in vars(module).values())
        return [value for value in values if isinstance(value, Method)]


_SECTIONS = (
    _Section("Every daemon", [node_rpc]),
    _Section(
        "Cluster map and life of nodes",
        [map_rpc, lsm_rpc],
        "See [cluster maps](../../metadata/maps/README.md). If the header of a request has a"
        " newer epoch, the node fetches that map before it replies.",
    ),
    _Section(
        "Admission",
        [auth_rpc],
        "Metadata nodes issue credentials through these methods; see [Security](../security.md).",
    ),
    _Section(
        "Blobs",
        [blob_rpc],
        "Metadata nodes store blobs, which are immutable and named by their hash.",
    ),
    _Section(
        "Journals",
        [journal_rpc],
        "Metadata nodes replicate journals through these methods; see"
        " [journals](../../metadata/journal/README.md).",
    ),
    _Section(
        "Registers",
        [kv_rpc, reg_rpc],
        "A register is an entry of the key-value store. Its [design"
        " note](../../metadata/kv/README.md) defines the consistency levels. Errors of `kv.*`:"
        ' NoQuorum (details: wanted, {node: "ok" or the reason}), TooManySiblings, DiskFull,'
        " QuotaExceeded, WrongKeyspace, Busy.",
    ),
    _Section(
        "Volumes",
        [session_rpc, watch_rpc, lease_rpc, lock_rpc, volume_rpc, sums_rpc],
        "Any replica of a volume accepts these requests. A follower forwards them to the leader"
        " with `hops` set to 1. If it cannot reach the leader, it sends them with 2 to a replica"
        " that can. While a session holds the write lease, `vol.sync` and other"
        " sessions' `vol.open`, `vol.commit` and `vol.watch` make the leader recall it. Those"
        " requests wait for up to a second and then fail with Busy, and the client retries. See"
        " [the leader's design note](../../metadata/leader/README.md).",
    ),
    _Section(
        "Intents",
        [intent_rpc],
        "The members of a volume's journal serve these methods; see [the intent"
        " log](../../metadata/intents/README.md).",
    ),
    _Section(
        "Collection",
        [gc_rpc],
        "These methods belong to [garbage collection](../../metadata/gc/README.md).",
    ),
    _Section(
        "Geo-replication",
        [geo_rpc],
        "Metadata nodes serve these methods for [mirrors and sites](../../dfs/geo/README.md).",
    ),
    _Section(
        "Synchronisation",
        [sync_rpc, hints_rpc, tomb_rpc],
        "Metadata nodes use these methods for [anti-entropy](../../metadata/sync/README.md)."
        " The header carries the map epoch. For registers, both nodes must be replicas of the"
        " partitions in the receiver's map. Errors: NotHome, StaleEpoch.",
    ),
    _Section(
        "Chunks",
        [chunk_rpc],
        "Chunkservers serve these methods. An encoded chunk is a header and the stored blocks;"
        " see `dfs.chunks.format`.",
    ),
)


def _signature[RequestT: WireTuple, ReplyT: WireTuple](
    method: Method[RequestT, ReplyT],
) -> RpcMethod:
    return RpcMethod(
        senders=method.senders,
        takes=tuple(method.argument_types().items()),
        gives="" if method.one_way else reference.field_names(method.reply),
        about=method.about,
        needed=method.request.required if method.request.defaults else -1,
        data=method.payload,
    )


DECLARATIONS = {method.name: method for section in _SECTIONS for method in section.methods()}
SENDERS = {name: method.senders for name, method in DECLARATIONS.items()}
ROOMS = {section.title: section.introduction for section in _SECTIONS}
# The handler of a request without named fields validates it itself.
METHODS = {
    section.title: {
        method.name: _signature(method)
        for method in section.methods()
        if not isinstance(method.request, UnnamedFormat)
    }
    for section in _SECTIONS
}
CHECKS = {
    name: checker(name, method) for methods in METHODS.values() for name, method in methods.items()
}


def page() -> str:
    """The catalogue as a Markdown page."""
    lines = [reference.INTRODUCTION]
    for section in _SECTIONS:
        lines += reference.heading(section.title, section.introduction)
        for method in section.methods():
            lines += reference.entry(method)
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    path = Path(__file__).parents[2] / "docs/reference/rpc.md"
    if pathcheck.exists(path):
        notice = path.read_text().splitlines()[0]
        path.write_text(f"{notice}\n\n{page()}")
    else:  # An installed package has no manual.
        sys.stdout.write(page())

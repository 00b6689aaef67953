"""dfs, a distributed file system: `open_volume` and `connect` are the way in for programs.

    async with dfs.open_volume("cluster.json", "photos") as photos:
        await photos.write_bytes("hello.txt", b"hello")
    async with dfs.connect("cluster.json") as keys:
        await keys.put(b"colour", b"blue")

They run under trio; `dfs.blocking` has the same for scripts and notebooks.  Both are loaded when
they are used: everything else in here, daemons included, begins with this module.

A package never imports one from a row above it. `pyproject.toml` has the complete contract.

- `fuse`, `metadata`, `chunkserver`: the mount process and the two daemons.
- `cli`, `csi`, `kubernetes`, `compose`, `dashboard`, `s3`, `kvgateway`, `gateway`, `mountservice`:
  the `dfs` command, the services for containers, the dashboard and the gateways.
- `diagnostics`: `dfs doctor` and `dfs bench`.
- `testing`: the simulator, which alone may also import the daemons.
- `monitor`: the health checks (`monitor/README.md`).
- `admin`: cluster administration and scheduled backups.
- `block`: block volumes (`block/README.md`).
- `geo`, `mounts`: mirrors and sites; what a mount process shares with its managers.
- `blocking`, `fsspec`: the client library for programs that do not use trio.
- `client`, `daemon`: the client library; the code that both daemons share.
- `rpc`, `disk`: the real network and disk.
- `auth`, `gossip`, `wire`: credentials and grants; SWIM; frames and RPC methods.
- `volume`, `chunks`, `cluster`: pure data structures: the tree, the chunk format, the cluster map.
- `base`, `system`: encoding, hashing and IDs; the operating system.
"""

import sys
from typing import TYPE_CHECKING

from dfs.compat import MovedModuleImporter

if TYPE_CHECKING:
    from dfs.client.keys.store import connect
    from dfs.client.opening import open_volume

__all__ = ["connect", "open_volume"]

sys.meta_path.insert(0, MovedModuleImporter())


def _load_entry_point(name: str) -> object:
    if name == "open_volume":
        from dfs.client.opening import open_volume

        return open_volume
    if name == "connect":
        from dfs.client.keys.store import connect

        return connect
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


if not TYPE_CHECKING:  # A type checker would otherwise accept every misspelt name.
    __getattr__ = _load_entry_point

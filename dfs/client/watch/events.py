"""The events of `Volume.watch`. [Watching for changes](../watch.md) explains them."""

from typing import NamedTuple

from dfs.client.posix.attributes import Attr

RESCAN, READY = "rescan", "ready"


class WatchEvent(NamedTuple):
    """A change of one path, or a notice about the watch itself.

    `what` is "created", "changed", "attributes", "renamed", "removed", "rescan" or "ready". Paths
    start at the root of the volume. `attr` holds the attributes after the change, or before a
    removal. `time_ns` is the time of the commit. `user` is the authenticated user, "" for an
    operator, or None if it is unknown. `host` and `client` are what the writer says about itself.
    Pass `cursor` as `since` to continue after this event.
    """

    what: str
    path: str
    cursor: str
    time_ns: int
    attr: Attr | None = None
    old_path: str | None = None
    user: str | None = None
    host: str | None = None
    client: str | None = None

"""A consumer that rebuilds a tree from the events of a watch, and rejects impossible events."""

import posixpath
from contextlib import aclosing, asynccontextmanager

import trio

from dfs.client.watch.stream import watch_path


@asynccontextmanager
async def watching(volume, path="/", **options):
    async with aclosing(volume.watch(path, **options)) as events:
        assert (await anext(events)).what == "ready"
        yield events


async def take(events, count):
    with trio.fail_after(60):
        return [await anext(events) for _ in range(count)]


def summary(events):
    return [
        (e.what, e.path) if e.old_path is None else (e.what, e.old_path, e.path) for e in events
    ]


def describe(attr):
    content = () if attr.is_dir else (attr.size, attr.dataver)
    return attr.ino, attr.kind, attr.mode, *content


async def tree_of(volume, path):
    if not await volume.exists(path):
        return {}
    return {below: describe(attr) async for below, attr in volume.walk(path)}


class Replica:
    """The tree below `top`, according to events."""

    def __init__(self, top):
        self.top, self.tree, self.events, self.cursor = top, {}, [], None

    def apply(self, event):
        self.events.append(event)
        self.cursor, tree, path = event.cursor, self.tree, event.path
        if event.what == "rescan":
            tree.clear()
        elif event.what == "removed":
            self._take(path)
        elif event.what == "renamed":
            moved = self._take(event.old_path)
            assert posixpath.dirname(path) in tree, event
            assert path not in tree or len(tree[path]) > 3, f"it replaces a directory: {event}"
            tree.update((path + below, value) for below, value in moved.items())
        elif event.what != "ready":
            assert (path in tree) == (event.what != "created"), event
            assert path == self.top or posixpath.dirname(path) in tree, event
            tree[path] = describe(event.attr)

    def _take(self, path):
        assert path in self.tree, path
        found = [other for other in self.tree if other == path or other.startswith(f"{path}/")]
        return {other.removeprefix(path): self.tree.pop(other) for other in found}

    def count(self, what):
        return sum(event.what == what for event in self.events)

    def stream(self, cluster, volume, **options):
        """Open a watch that continues after the last applied event."""
        options = {"since": self.cursor, "list_files": True, "deadline": 60} | options
        return aclosing(watch_path(cluster, volume, self.top.encode(), **options))

    async def follow(self, cluster, volume, **options):
        async with self.stream(cluster, volume, **options) as events:
            async for event in events:
                self.apply(event)

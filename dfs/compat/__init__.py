"""Keeps the import paths of earlier releases working: see docs/reference/python-api.md.

A module that has moved is listed in `MOVED_MODULES`, and an import hook builds a stand-in for it.
A single name that has left a module is listed in `MOVED_NAMES`.  If that module still exists, it
ends with `__getattr__ = moved_names(__name__)`.  Nothing is imported before a program asks for it.
"""

import importlib
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType

# COMPAT(0.1): old module -> the module that has its names today.
MOVED_MODULES = {
    "dfs.client.acl": "dfs.client.posix.acl",
    "dfs.client.atimes": "dfs.client.data.atimes",
    "dfs.client.attributes": "dfs.client.posix.attributes",
    "dfs.client.cache": "dfs.client.data.cache",
    "dfs.client.chunkio": "dfs.client.chunks.client",
    "dfs.client.chunkread": "dfs.client.chunks.reader",
    "dfs.client.committer": "dfs.client.session.committer",
    "dfs.client.compaction": "dfs.client.data.compaction",
    "dfs.client.contents": "dfs.client.data.contents",
    "dfs.client.copies": "dfs.client.chunks.copies",
    "dfs.client.delegation": "dfs.client.session.delegation",
    "dfs.client.feed": "dfs.client.session.feed",
    "dfs.client.files": "dfs.client.data.files",
    "dfs.client.foresight": "dfs.client.data.foresight",
    "dfs.client.freshness": "dfs.client.session.freshness",
    "dfs.client.handles": "dfs.client.data.handles",
    "dfs.client.homes": "dfs.client.session.homes",
    "dfs.client.listing": "dfs.client.posix.listing",
    "dfs.client.namespace": "dfs.client.posix.namespace",
    "dfs.client.openfile": "dfs.client.data.openfile",
    "dfs.client.orphans": "dfs.client.data.orphans",
    "dfs.client.quota": "dfs.client.data.quota",
    "dfs.client.reader": "dfs.client.data.reader",
    "dfs.client.removal": "dfs.client.data.removal",
    "dfs.client.shortcut": "dfs.client.chunks.shortcut",
    "dfs.client.store": "dfs.client.chunks.store",
    "dfs.client.submission": "dfs.client.session.submission",
    "dfs.client.warmup": "dfs.client.session.warmup",
    "dfs.client.writebuffer": "dfs.client.data.writebuffer",
    "dfs.client.writers": "dfs.client.session.writers",
    "dfs.cluster.membership": "dfs.cluster.swimcore",
}

# COMPAT(0.1): old module -> old name -> the full dotted name of today.
MOVED_NAMES = {
    "dfs.client.chunkio": {"PUT_TIMEOUT": "dfs.client.chunks.put.TIMEOUT"},
    "dfs.client.chunkread": {"AVOID": "dfs.rpc.silence.AVOIDED"},
    "dfs.client.committer": {
        "ASK_AFTER": "dfs.client.session.holder.ASK_AFTER",
        "ASK_AGAIN": "dfs.client.session.holder.ASK_AGAIN",
        "STALLED": "dfs.client.session.stall.STALLED",
    },
    "dfs.client.connect": {"HEAD_START": "dfs.rpc.asking.HEAD_START"},
    "dfs.client.files": {
        "INLINE_HERE": "dfs.client.data.commits.INLINE_HERE",
        "LOOK": "dfs.client.data.commits.LOOK",
        "MAX_DIRTY": "dfs.client.data.dirty.MAX_DIRTY",
        "RENEW": "dfs.client.data.uploads.RENEW",
        "UPLOADS": "dfs.client.data.uploads.SLOTS",
    },
    "dfs.client.filesystem": {"open_filesystem": "dfs.compat.adapters.open_filesystem"},
    "dfs.client.homes": {
        "Homes": "dfs.compat.adapters.Homes",
        "SILENT": "dfs.rpc.silence.AVOIDED",
    },
    "dfs.client.kv": {"CLUSTER_SPACE": "dfs.ids.CLUSTER_SPACE"},
    "dfs.client.paths": {"remove_tree": "dfs.client.treeremoval.remove_tree"},
    "dfs.client.quota": {
        "Get": "dfs.client.posix.limits.Get",
        "NO_LIMIT": "dfs.client.posix.limits.NO_LIMIT",
        "exceeded": "dfs.compat.adapters.exceeded",
        "limits_of": "dfs.client.posix.limits.limits_of",
    },
    "dfs.client.session": {
        "ALIVE": "dfs.client.session.homes.ALIVE",
        "DEADLINE": "dfs.client.session.session.DEADLINE",
        "FRAME": "dfs.client.session.watcher.FRAME",
        "NOBODY": "dfs.client.session.holder.NOBODY",
        "OnChange": "dfs.client.session.standing.OnChange",
        "QUIET": "dfs.client.session.watcher.QUIET",
        "Session": "dfs.client.session.session.Session",
        "WATCH_WAIT": "dfs.client.session.watcher.WATCH_WAIT",
        "open_session": "dfs.client.session.session.open_session",
    },
    "dfs.client.submission": {"Waiter": "dfs.client.session.waiter.Waiter"},
    "dfs.cluster.membership": {"Membership": "dfs.cluster.swimcore.Swim"},
}


def moved_names(module: str) -> Callable[[str], object]:
    """The `__getattr__` of a module that has entries in `MOVED_NAMES`."""

    def find(name: str) -> object:
        current = sys.modules[module]
        if name == "__all__":
            return _public_names(module, current)
        if name not in MOVED_NAMES[module]:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(*_locate(module, name))

    return find


def _locate(module: str, name: str) -> tuple[ModuleType, str]:
    """Today's module and name for a name in an old module."""
    dotted = MOVED_NAMES.get(module, {}).get(name) or f"{MOVED_MODULES[module]}.{name}"
    current, _, name = dotted.rpartition(".")
    return importlib.import_module(current), name


def _public_names(module: str, current: ModuleType) -> list[str]:
    """What `from module import *` imports."""
    return [name for name in (*vars(current), *MOVED_NAMES.get(module, ())) if name[0] != "_"]


class _StandIn(ModuleType):
    """A module under its former name; setting an attribute also sets it in today's module."""

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if not name.startswith("__"):
            setattr(*_locate(self.__name__, name), value)


class MovedModuleImporter:
    """The finder and loader for `MOVED_MODULES`; `dfs` appends it to `sys.meta_path`."""

    def find_spec(self, name: str, _path: object, _target: object = None, /) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        # Deriving from importlib.abc.Loader, as the type demands, would slow every start down.
        return ModuleSpec(name, self) if name in MOVED_MODULES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """See `importlib.abc.Loader`."""
        return _StandIn(spec.name, f"The former name of `{MOVED_MODULES[spec.name]}`.")

    def exec_module(self, module: ModuleType) -> None:
        """Fill the stand-in with the objects of today's modules."""
        old = module.__name__
        for name in _public_names(old, importlib.import_module(MOVED_MODULES[old])):
            vars(module)[name] = getattr(*_locate(old, name))

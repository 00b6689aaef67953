"""Keeps the import paths of earlier releases working.

`moved.txt` lists every released module that has moved or whose names have changed.  One import hook
serves that list, so that no other module contains old names.  Nothing is imported before a
program asks for it.

Stored formats need no such code if earlier releases can pass over them. These additions are of that
kind, and docs/reference/formats.md lists the others:

- 0.2: journal entry that ends a volume (written on deletion). Earlier releases see a session that
  never closes.
- 0.2: journal log record `ENDED` (written after deletion). Earlier releases see an empty replica.
- 0.2: session end that names a successor (written on session recovery). Earlier releases read an
  ordinary session end.
- 0.2: key statistics in metadata tables (written always). Earlier releases ignore them.
- 0.3: files `lineage` and `origin`; rows `position/` (written always). Earlier releases ignore
  them.
- 0.3: version 2 of the file `scrub` (written always). Earlier releases begin a new pass.
- 0.3: cluster key `gc/clock` (written always). Earlier releases keep and ignore it.
- 0.3: cluster keys `health/mutes` and `backup*` (written by `dfs health mute` and `dfs backup`).
  Earlier releases keep and ignore them.
- 0.3: `settings` in stream headers; volume parameters `received` and `pending` (written by `send`
  and `receive`). Earlier releases ignore them.
- 0.4: cluster key `health/disks` (written by the `health` worker). Earlier releases keep and ignore
  it.
- 0.4: files `RESERVE` and `probe` in a data directory (written always). Earlier releases ignore
  them.
- 0.4: rows `nformat` and `ndead` (written always). Earlier releases ignore them.
- 0.4: the owner after a session's name (written always). Earlier releases keep it, and show it as
  part of the name.
- 0.4: attributes `user.dfs.s3.content` and `user.dfs.s3.content.*` (written with the S3 gateway).
  Earlier releases keep and ignore them.
- 0.4: the list of deletions that a site has received (written with sites). Earlier releases keep
  and ignore it.
- 0.5: files `sums/*.sums2` (written instead of `*.sums1`). Earlier releases ignore them, and count
  again.
- 0.5: a fifth field in `gc/clock`; chunkserver file `corruptions`; volume parameter
  `history_expired` (written always). Earlier releases ignore them.
- 0.5: file `collect.sqlite-checksum` (written after each GC cycle). Earlier releases ignore it.
- 0.5: objects `*.spare` in backups; fields for checks in policies and their run records (written
  always). Earlier releases ignore them, or drop them.
- 0.6: files `sums/*.sums3` (written instead of `*.sums2`). Earlier releases ignore them, and count
  again.
- 0.6: parameters `writers_checked` and `ended_exclusive` in checkpoints (written while the last
  writer was exclusive). Earlier releases repeat the values, which newer leaders then disregard.
- 0.6: handoff log record with the session that holds the locks (written with `--survive`). Earlier
  releases ignore it.
- 0.6: attributes `dfs.site.next*` of inode 2 (written while a site is about to overwrite files).
  Earlier releases ignore them.
- 0.6: volume parameter `history_thinned` (written when restore points expire early). Earlier
  releases ignore it.
- 0.6: rows `npullintact` and `npullsince`; a final zero byte in the row `npullfirst` (written while
  a node that has missed cluster maps compares its partitions). Earlier releases ignore the rows and
  drop the byte; newer nodes then disregard the rows.
- 0.6: journal entry `FORMAT`; volume parameter `format_6` (written when a leader allows or pauses
  paged chunks). Earlier releases ignore both as clients.
- 0.7: the format level of a cluster's creation, among the banned nodes of its map (written in new
  clusters). Earlier releases pass it on; 0.1 to 0.3 list it as the removed node -4.
- 0.7: cluster keys `geo-links/*` (written at sites). Earlier releases ignore them.
- 0.7: volume parameter `history_longest` (written when a long-lived state ends). Earlier releases
  ignore it.
- 0.7: file `new-addresses` in a data directory (written from `dfs cluster node address` in a
  stopped cluster until the map has the change). Earlier releases ignore it.
"""

import importlib
import os
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, ModuleType


def _read_table() -> dict[str, str]:
    # Every program runs this at its start, so it imports neither pathlib nor importlib.resources.
    path = os.path.join(os.path.dirname(__file__), "moved.txt")
    with open(path, encoding="ascii") as file:
        return dict(line.split(" ", 1) for line in file if line[0] != "#")


_TABLE = _read_table()


def lookup(old: str) -> tuple[str, dict[str, str]]:
    """Today's name of the released module `old`, and today's dotted name of each changed name."""
    target, *pairs = _TABLE[old].split()
    module = old if target == "=" else target
    names = dict(pair.split("=") for pair in pairs)
    return module, {name: new if "." in new else f"{module}.{new}" for name, new in names.items()}


def _locate(old: str, name: str) -> tuple[ModuleType, str]:
    """Today's module and name for `name` in the released module `old`."""
    module, names = lookup(old)
    if module == old and name not in names:
        raise AttributeError(f"module {old!r} has no attribute {name!r}")
    module, _, name = names.get(name, f"{module}.{name}").rpartition(".")
    return importlib.import_module(module), name


def _public_names(old: str) -> list[str]:
    """What `from old import *` imports.  The moved submodules of a package are left out."""
    module, names = lookup(old)
    found = (*vars(importlib.import_module(module)), *names)
    return [name for name in found if name[0] != "_" and f"{old}.{name}" not in _TABLE]


def _get(old: str, name: str) -> object:
    """The `__getattr__` of the released module `old`."""
    if name == "__all__":
        return _public_names(old)
    if name.startswith("__") or f"{old}.{name}" in _TABLE:  # Python then imports the submodule
        raise AttributeError(f"module {old!r} has no attribute {name!r}")
    return getattr(*_locate(old, name))


class _StandIn(ModuleType):
    """A moved module under its released name.  Setting an attribute also sets it in today's."""

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if not (name.startswith("__") or isinstance(value, _StandIn)):
            setattr(*_locate(self.__name__, name), value)


class MovedModuleImporter:
    """The finder and loader for `moved.txt`.  The package `dfs` puts it into `sys.meta_path`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: object = None, /
    ) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        if name not in _TABLE:
            return None
        if _TABLE[name][0] != "=":
            is_package = any(other.startswith(f"{name}.") for other in _TABLE)
            # Deriving from importlib.abc.Loader, as the type demands, would slow every start down.
            return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]
        spec = PathFinder.find_spec(name, path)
        if spec is not None:  # its own loader fills the module, which also has the old names
            vars(spec.loader)["create_module"] = self.create_module
        return spec

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """An empty module that resolves the released names."""
        module = _StandIn(spec.name) if spec.loader is self else ModuleType(spec.name)  # type: ignore[comparison-overlap]  # see `find_spec`
        vars(module)["__getattr__"] = partial(_get, spec.name)
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Fill a stand-in with the objects of today's modules."""
        old = module.__name__
        vars(module).update({name: _get(old, name) for name in _public_names(old)})

    def get_code(self, name: str) -> CodeType:
        """The code that `python -m` runs for a moved module.

        A daemon of an earlier release starts its job processes by their old module name, even after
        the package was upgraded underneath it.
        """
        call = f"import runpy; runpy.run_module({lookup(name)[0]!r}, run_name='__main__')"
        return compile(call, name, "exec")

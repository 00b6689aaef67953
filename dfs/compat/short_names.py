"""COMPAT(0.1): `metadata`, `chunkserver` and `fuse` as second names of the packages in `dfs`.

Python first finds a placeholder under such a name: a module of `dfs/launchers`, or the package's
own folder in a checkout. The placeholder calls `replace_placeholder`. So a program does not have to
import `dfs` first, and a program that never uses these names runs none of this code.
"""

import importlib
import importlib.util
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, ModuleType


def replace_placeholder(name: str) -> None:
    """Make `name` mean another project's package if there is one, and otherwise `dfs.NAME`."""
    foreign = None if _is_being_run(name) else _find_foreign(name)
    if foreign is None:
        sys.meta_path.insert(0, _SubmoduleImporter(name))
        sys.modules[name] = importlib.import_module(f"dfs.{name}")
        return
    module = importlib.util.module_from_spec(foreign)
    sys.modules[name] = module
    if foreign.loader is not None:
        foreign.loader.exec_module(module)


def _is_being_run(name: str) -> bool:
    """Whether `python -m NAME` has already chosen our package, and now imports it."""
    return sys.argv[:1] == ["-m"] and sys.orig_argv[-len(sys.argv)] in (name, f"-m{name}")


def _find_foreign(name: str) -> ModuleSpec | None:
    """Find what `import NAME` would load if dfs were not installed."""
    path = [entry for entry in sys.path if not _has_placeholder(entry, name)]
    for finder in sys.meta_path:
        if not hasattr(finder, "find_spec"):  # The import system skips such a finder too.
            continue
        spec = finder.find_spec(name, path if finder is PathFinder else None)
        if spec is not None and not _is_placeholder(spec) and not _is_data_directory(spec):
            return spec
    return None


def _has_placeholder(entry: str, name: str) -> bool:
    spec = PathFinder.find_spec(name, [entry])
    return spec is not None and _is_placeholder(spec)


def _is_placeholder(spec: ModuleSpec) -> bool:
    """Whether the module belongs to any installation or checkout of dfs."""
    if spec.origin is None:
        return False
    above = os.path.dirname(os.path.dirname(spec.origin))
    is_installed = os.path.exists(f"{above}/launchers/mount.dfs")
    return is_installed or os.path.islink(f"{above}/dfs/{spec.name}")


def _is_data_directory(spec: ModuleSpec) -> bool:
    """Python takes any directory for a namespace package, even one without code."""
    if spec.loader is not None:
        return False
    return not any(
        file.endswith((".py", ".so"))
        for directory in spec.submodule_search_locations or ()
        for _, _, files in os.walk(directory)
        for file in files
    )


class _SubmoduleImporter:
    """Resolves `NAME.x` to the module object of `dfs.NAME.x`, which may itself have moved."""

    def __init__(self, package: str) -> None:
        self._prefix = f"{package}."

    def find_spec(
        self, name: str, _path: Sequence[str] | None, _target: object = None, /
    ) -> ModuleSpec | None:
        real = importlib.util.find_spec(f"dfs.{name}") if name.startswith(self._prefix) else None
        if real is None:
            return None
        # Deriving from importlib.abc.Loader, as the type demands, would slow a daemon's start down.
        spec = ModuleSpec(name, self, origin=real.origin)  # type: ignore[arg-type]
        spec.submodule_search_locations = real.submodule_search_locations
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        # If this returned the real module, Python would overwrite its `__spec__`.
        importlib.import_module(f"dfs.{spec.name}")

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = sys.modules[f"dfs.{module.__name__}"]

    def get_code(self, name: str) -> CodeType:
        """Return the code that `python -m` runs."""
        call = f"import runpy; runpy.run_module('dfs.{name}', run_name='__main__', alter_sys=True)"
        return compile(call, name, "exec")

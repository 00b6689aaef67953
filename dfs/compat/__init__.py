"""Keeps the import paths of earlier releases working.

`moved.txt` lists every released module that has moved or whose names have changed.  One import hook
serves that list, so that no other module contains old names.  Nothing is imported before a
program asks for it.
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

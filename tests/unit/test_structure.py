"""Rules for the layout of the source that import-linter cannot express."""

import ast
import functools
import graphlib
import re
import tomllib
from collections import Counter, defaultdict
from pathlib import Path

import pytest

pytestmark = pytest.mark.full

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = ("metadata", "chunkserver", "fuse")
MAX_MODULES = 25  # in one folder; group the modules of a larger one by their purpose


@functools.cache
def modules():
    """The syntax tree of every module of the product, by its import name."""
    found = {}
    for top in ("dfs", *PROGRAMS):
        for file in (ROOT / top).rglob("*.py"):
            name = ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            found[name if top == "dfs" else f"dfs.{name}"] = ast.parse(file.read_text())
    return found


def classes():
    """Every public top-level class, as name -> {module: definition}."""
    found = defaultdict(dict)
    for module, tree in modules().items():
        for node in tree.body:
            if isinstance(node, ast.ClassDef) and node.name[0] != "_":
                found[node.name][module] = node
    return found


@functools.cache
def imports(tree):
    """The modules that a module imports, including those that it imports only for type checking."""
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                found.add(submodule if submodule in modules() else node.module)
    return found


def test_the_product_takes_no_unreadable_path_for_a_missing_one():
    """Use `dfs.system.vfs.pathcheck`, because these methods of `Path` hide all errors."""
    methods = ("exists", "is_dir", "is_file", "is_symlink")
    other_types = ("entry", "record")  # `os.DirEntry` and `StackRecord`
    calls = [
        f"{module}: {ast.unparse(node)}"
        for module, tree in modules().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Call) and not node.args and not module.startswith("dfs.testing")
        if isinstance(node.func, ast.Attribute) and node.func.attr in methods
        if ast.unparse(node.func.value) not in other_types
    ]
    assert calls == []


def test_no_folder_has_too_many_modules():
    files = [file for top in ("dfs", *PROGRAMS) for file in (ROOT / top).rglob("*.py")]
    sizes = Counter(file.parent for file in files if file.name != "__init__.py")
    assert {folder: size for folder, size in sizes.items() if size > MAX_MODULES} == {}


def test_the_folders_of_unit_tests_mirror_the_packages():
    top = ROOT / "tests/unit"
    folders = {file.parent.relative_to(top) for file in top.rglob("test_*.py")}
    without_package = {str(folder) for folder in folders if not (ROOT / "dfs" / folder).is_dir()}
    assert without_package == {"deploy", "tiers"}


def test_each_module_of_a_package_that_spans_layers_has_a_layer():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    for contract in settings["tool"]["importlinter"]["contracts"]:
        for package in contract.get("exhaustive_ignores", ()):
            (container,) = contract["containers"]
            layers = " | ".join(contract["layers"]).split(" | ")
            listed = {f"{container}.{layer}" for layer in layers}
            present = {name for name in modules() if name.startswith(f"{container}.{package}.")}
            assert present - listed == set()


def test_class_names_are_unique():
    assert {name: list(where) for name, where in classes().items() if len(where) > 1} == {}


def test_imports_have_no_cycles():
    graph = {name: imports(tree) for name, tree in modules().items()}
    assert "dfs.errors" in graph["dfs.base.codec"]
    graphlib.TopologicalSorter(graph).prepare()  # raises CycleError, which lists the cycle


def test_the_source_imports_no_module_by_a_former_name():
    used = {name for tree in modules().values() for name in imports(tree)}
    assert {name for name in used if name.startswith("dfs.")} - modules().keys() == set()


def design_notes():
    notes = [file for top in ("dfs", *PROGRAMS) for file in (ROOT / top).rglob("*.md")]
    return sorted(str(file.relative_to(ROOT)) for file in (ROOT / "docs/architecture.md", *notes))


@functools.cache
def members():
    """The names that each class or one of its base classes defines or uses on `self`."""
    definitions = {name: next(iter(where.values())) for name, where in classes().items()}

    def of(name):
        node = definitions.get(name)
        for child in ast.walk(node) if node else ():
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
                yield child.name
            elif isinstance(child, ast.Name) and isinstance(child.ctx, ast.Store):
                yield child.id
            elif isinstance(child, ast.Attribute) and getattr(child.value, "id", "") == "self":
                yield child.attr
        for base in node.bases if node else ():
            if isinstance(base, ast.Name):
                yield from of(base.id)

    return {name: set(of(name)) for name in definitions}


@pytest.mark.parametrize("note", design_notes())
def test_the_methods_and_files_that_a_design_note_names_exist(note):
    text, directory = (ROOT / note).read_text(), (ROOT / note).parent
    named = re.findall(r"`([A-Z][a-z]\w+)\.(\w+)[`(]", text)
    assert [f"{a}.{b}" for a, b in named if b not in members().get(a, ())] == []
    files = re.findall(r"`((?!test_)[\w/]+\.py)`", text)
    assert [f for f in files if not ((ROOT / f).exists() or any(directory.rglob(f)))] == []


def test_no_file_imports_a_test_module():
    pattern = re.compile(
        r"^ *(from \S+ import (\([^)]*|.*)|from \S*|import \S*)\btest_", re.MULTILINE
    )
    assert [f for f in (ROOT / "tests").rglob("*.py") if pattern.search(f.read_text())] == []

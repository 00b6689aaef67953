"""docs/reference/python-api.md and docs/reference/python-lower-level.md: the public Python names.

Signatures are read from the source, so that they do not depend on the version of Python.
"""

import ast
import errno
import importlib.util
import textwrap
from pathlib import Path

from manual.reference.markdown import fenced, table

from dfs import errors

WIDTH = 110
INTRODUCTION = """
# Python API reference

[Python](../python.md) has examples and explains durability, buffers, threads and forked processes.

## Compatibility

The names that this page and the page of [lower-level modules](python-lower-level.md) document are public. So is every
other name that one of these modules defined in release 0.4 or earlier, unless it begins with an underscore. The same holds for
the methods and attributes of their classes, except for [five hooks](python-lower-level.md#import-paths-of-release-01) of
release 0.1. Later releases keep public names importable and accept the same arguments.
They may add names, optional arguments and fields. A renamed member keeps its earlier name too. The
[upgrade steps](older-releases.md#upgrading-from-04) name the defaults whose effect has changed.

All other modules are internal, including `dfs.cli`, `dfs.admin`, `dfs.rpc`, `dfs.wire` and the packages of the daemons. To
automate administration, run the commands with [`--json`](json.md). Commands, flags and JSON fields are as stable as the
public names. The internal modules, classes and functions of release 0.4 and earlier remain importable under their
released names, but their members and arguments can change. The top-level names `metadata`, `chunkserver` and `fuse`
[give way](python-lower-level.md#import-paths-of-release-01) to another project's package of the same name. A name that is new after 0.4 and is not documented can change
or disappear in any release, even if a public module defines it.

`tests/data/released-*.txt` list the commands, flags, JSON fields, error codes and signatures of each release, and
`tests/integration/releases/test_released.py` checks the code against every list.

## Type checking

The package includes its type annotations, so mypy and pyright check calls and options without further set-up. A function
that wraps `open_volume` can declare `**options: Unpack[OpenOptions]`, with the class from `dfs.client.opening`. Of the
earlier import paths, type checkers know the five in the [table for release 0.1](python-lower-level.md#import-paths-of-release-01).
The others work only at run time.

## Entry points

The package `dfs` exports two asynchronous context managers for programs that run under trio.
"""
LOWER_LEVEL_INTRODUCTION = """
# Lower-level Python modules

Most programs need only the [Python API](python-api.md). The modules on this page are also public, with the same
[compatibility](python-api.md#compatibility). `help()` shows their docstrings.
"""
LOWER_LEVEL = {
    "connect": "`Cluster`, a connection to a cluster.",
    "diagnosis": "`reached` connects to the cluster of a cluster file. The other functions explain connection failures.",
    "opening": "Find and open volumes.",
    "registry": "Create, list and delete volumes.",
    "snapshots": "Create, list and delete snapshots, and clone volumes.",
    "states": "The records that describe snapshots and restore points.",
    "rollback": "Roll a volume back to a snapshot.",
    "filesystem": "`FileSystem`: access to files by inode and handle.",
    "options": "The options that `open_volume` and `open_filesystem` pass on to `FileSystem`.",
    "lifetime": "Open and close a `FileSystem`. Only `open_volume` loads the key of an encrypted volume, so use `Volume.fs` for those.",
    "paths": "Path lookup and directory traversal on a `FileSystem`.",
    "treeremoval": "Recursive removal on a `FileSystem`.",
    "session.session": "`Session`: the metadata transactions of a `FileSystem`.",
    "session.rights": "`InodeRights`: the result of `Session.rights`.",
    "chunks.client": "`ChunkClient`: the file data of a `FileSystem`.",
    "fsck": "Check and repair a volume.",
    "locations": "Find the servers that have the data of a file.",
    "membership": "Change the members of a cluster.",
    "capacity": "Watch the free space of a cluster.",
}
OLD_PATHS = """
## Import paths of release 0.1

Release 0.1 had all modules directly in `dfs.client`. Those import paths still work and return the same objects as the
current paths. [`dfs/compat`](../../dfs/compat/__init__.py) has the complete table.

| In 0.1 | Current module |
|---|---|
| `Session` and `open_session` in `dfs.client.session` | `dfs.client.session.session` |
| `dfs.client.chunkio` | `dfs.client.chunks.client` |
| `dfs.client.attributes` | `dfs.client.posix.attributes` |
| `open_filesystem` in `dfs.client.filesystem` | `dfs.client.lifetime`; the old name refuses encrypted volumes |
| `remove_tree` in `dfs.client.paths` | `dfs.client.treeremoval` |

The names in this table are public. The other modules of that release can still be imported, but classes that only the
library constructs, such as `Committer`, `Files` and `Quota`, have changed. `Cluster.silent` is now read-only.
Five internal hooks of `Session` are gone: `absorb`, `end_lease`, `heard`, `lease` and `returned`. The parts of a session
used them to report replies and changes of its single lease, and today's leases need more than their arguments say.

Release 0.1 also installed `metadata`, `chunkserver` and `fuse` as top-level packages. They are now inside `dfs`, and
`import metadata.node` returns the same module object as `import dfs.metadata.node`. If another project provides one of
these names, as fusepy does with `fuse`, the import returns that project's module. Use the prefix `dfs.` in that case. As with
any module, the first import of the name decides for the whole process.
"""
FUNCTION = ast.FunctionDef | ast.AsyncFunctionDef


def parse(module):
    return ast.parse(Path(importlib.util.find_spec(module).origin).read_text())


def public(parent):
    """The public functions and classes that a module or class defines, by name."""
    found = (node for node in parent.body if isinstance(node, FUNCTION | ast.ClassDef))
    return {node.name: node for node in found if not node.name.startswith("_")}


def signature(node, prefix=""):
    """A function's signature as its caller uses it."""
    decorators = " ".join(map(ast.unparse, node.decorator_list))
    returns = ast.unparse(node.returns).strip("'").replace("builtins.", "")
    if "property" in decorators:
        return f"{prefix}{node.name}: {returns}"
    arguments = ast.unparse(node.args).removeprefix("self").removeprefix("cls").removeprefix(", ")
    use = "await " if isinstance(node, ast.AsyncFunctionDef) else ""
    if "contextmanager" in decorators:
        use, returns = "async with " if use else "with ", returns.partition("[")[2][:-1]
    elif returns.startswith(("AsyncGenerator", "AsyncIterator")):
        use = ""
    line = f"{use}{prefix}{node.name}({arguments}) -> {returns}"
    parts = line.replace(" ", "\0").replace(",\0", ", ")  # break only between arguments
    wrapped = textwrap.fill(
        parts, WIDTH, subsequent_indent="    ", break_long_words=False, break_on_hyphens=False
    )
    return wrapped.replace("\0", " ")


def fields(node):
    """The annotated fields of a class, or its slots."""
    for item in node.body:
        if isinstance(item, ast.AnnAssign) and not item.target.id.startswith("_"):
            yield item.target.id
        elif isinstance(item, ast.Assign) and ast.unparse(item.targets[0]) == "__slots__":
            yield from (name for name in ast.literal_eval(item.value) if not name.startswith("_"))


def described(node, prefix=""):
    """A function, or a class with its methods, with the docstrings."""
    if isinstance(node, FUNCTION):
        yield from (fenced(signature(node, prefix), "python"), ast.get_docstring(node))
        return
    yield from (f"### {node.name}", ast.get_docstring(node))
    if names := ", ".join(f"`{name}`" for name in fields(node)):
        yield textwrap.fill(f"Fields: {names}.", WIDTH)
    if shared := [
        f"`{n.targets[0].id}`"
        for n in node.body
        if isinstance(n, ast.Assign) and isinstance(n.value, ast.Call)
    ]:
        yield textwrap.fill(f"Methods with the same arguments: {', '.join(shared)}.", WIDTH)
    for method in public(node).values():
        yield from described(method, f"{node.name}.")


def module_section(module, *, omit=()):
    tree = parse(module)
    yield from (f"## `{module}`", ast.get_docstring(tree))
    nodes = [node for name, node in public(tree).items() if name not in omit]
    for node in sorted(nodes, key=lambda node: isinstance(node, ast.ClassDef)):
        yield from described(node)


def outline(tree):
    """The signatures of a module, without docstrings."""
    for name, node in public(tree).items():
        if isinstance(node, FUNCTION):
            yield signature(node)
            continue
        names = ", ".join(fields(node))
        yield textwrap.fill(
            f"class {name}" + (f"  # {names}" if names else ""), WIDTH, subsequent_indent="    # "
        )
        yield from (
            textwrap.indent(signature(m), "    ")
            for m in public(node).values()
            if isinstance(m, FUNCTION)
        )


def error_rows():
    for name, node in public(parse("dfs.errors")).items():
        if isinstance(node, ast.ClassDef):
            error = getattr(errors, name)
            number = "varies" if error is errors.FsError else errno.errorcode[error.errno]
            text = " ".join(ast.get_docstring(node).split())
            yield f"`{name}`", f"`{error.__base__.__name__}`", str(error.code), number, text


def sections():
    yield INTRODUCTION
    yield from described(public(parse("dfs.client.opening"))["open_volume"], "dfs.")
    yield from described(public(parse("dfs.client.keys.store"))["connect"], "dfs.")
    yield from module_section("dfs.client.volume")
    yield "## `dfs.client.posix.attributes`"
    yield from described(public(parse("dfs.client.posix.attributes"))["Attr"])
    yield from module_section("dfs.client.watch.events")
    yield from module_section("dfs.client.keys.store", omit=["connect"])
    yield from module_section("dfs.client.keys.operations")
    yield from module_section("dfs.client.keys.keyspace_client")
    yield from module_section(
        "dfs.client.kv", omit=["KvCall", "as_bytes", "check_level", "checked_key", "checked_value"]
    )
    yield from module_section("dfs.blocking")
    yield from ("## `dfs.errors`", ast.get_docstring(parse("dfs.errors")))
    yield table(("Class", "Base", "Code", "errno", "Meaning"), error_rows())


def lower_level_sections():
    yield LOWER_LEVEL_INTRODUCTION
    for name, text in LOWER_LEVEL.items():
        yield from (f"## `dfs.client.{name}`", text)
        yield fenced("\n".join(outline(parse(f"dfs.client.{name}"))), "python")
    yield OLD_PATHS

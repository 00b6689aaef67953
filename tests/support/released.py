"""Lists what programs and scripts can rely on in a release of dfs, one item on each line.

`tests/data/released-*.txt` hold these lists, and `tests/integration/releases/test_released.py` checks
today's code against them.  To record a release, run this script on a checkout of it:

    python tests/support/released.py CHECKOUT [BASE_PORT] > tests/data/released-NAME.txt

| line | meaning |
|---|---|
| `command dfs volume create` | the command exists |
| `flag dfs volume create --json` | it takes this flag |
| `json volume list: [].name string` | its JSON output has this field, of this type |
| `module dfs.codec pack unpack` | the module imports, and has these functions and classes |
| `python dfs.errors FsError` | the name can be imported |
| `python dfs.client.paths resolve async(fs, path, *, follow=)` | it can be called in this way |
| `error FsError 30 DfsError` | the error class has this wire code and this base class |

The lists up to release 0.4 have all internal modules, functions and classes, because those manuals
promise that they stay importable.  A later list has only the Python names that the release's
reference documents.
"""

import ast
import functools
import importlib
import inspect
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import click

# The public modules of docs/reference/python-api.md, under the names that they have had in any release.
PUBLIC = {"dfs", "dfs.blocking", "dfs.errors"} | {
    f"dfs.client.{name}"
    for name in (
        *("attributes", "capacity", "chunkio", "chunks.client", "connect", "diagnosis"),
        *("filesystem", "fsck", "keys.keyspace_client", "keys.operations", "keys.store", "kv"),
        *("lifetime", "locations", "membership", "opening", "options", "paths"),
        *("posix.attributes", "registry", "rollback", "session", "session.session", "snapshots"),
        *("session.rights", "states", "treeremoval", "volume", "watch.events"),
    )
}
PROGRAMS = ("metadata", "chunkserver", "fuse")
LAST_WITH_INTERNAL_NAMES = (0, 4)

# Run in this order on a new cluster.  A release skips the commands and flags that it lacks.
TOUR = """
volume create --json --quota-bytes 1G v
volume set --json --quota-files 1000 v
put --json file v:/file
snapshot create --json --sync v first
put file v:/second
get --json v:/file copy
ls --json v:/
stat --json v:/file
du --json v:/
log --json v:/file
diff --json v --from first
restore --json v:/file --at first --to v:/restored
snapshot list --json v
send --json --snapshot first -o stream v
receive --json --check -i stream
receive --json -i stream received
volume clone --json --snapshot first v clone
snapshot rollback --json v first
history purge --json v:/second
volume info --json v
volume list --json
fsck --json v
kv put --json key value
kv get --json key
kv scan --json
kv where --json key
kv delete --json key
kv lsm --json node1
gc status --json
gc rate --json
node members --json
node workers --json node1
cluster set --json --out-after 1h
cluster map --json
cluster map --json --history
cluster plan --json --nodes 4
cluster status --json
sync --json v:/ synced
backup add v --to synced
backup run --json
backup list --json
backup check --json v
backup restore --json v from-backup
backup list --json v
backup add --json --all --to synced
backup run --json cluster
backup list --json --from synced
backup check --json cluster
backup restore --json cluster from-cluster --volume v
version --json
mkdir v:/directory
cp --json v:/file v:/directory
find --json v:/directory
where --json v:/file
history list --json v
quota set --json v:/directory --bytes 1M --files 10
quota list --json v
du --json --fast v:/directory
quota remove --json v:/directory
quota prune --json v
locks --json v
client unfence --json lost
volume set --json --history-minimum 2d v
volume set --json --history-budget 1G v
volume create --json --block 64M --fs-type raw disk
df --json v
hints discard --json --all
hints restore --json --all
snapshot delete --json v first
volume delete --json --yes --force from-cluster
kv upgrade --json
cluster upgrade --json
kv create --json counters/ --type counter --level one --ttl 1d --quota 1M
kv set --json counters/ --ttl 2d
kv increment --json counters/a
kv get --json counters/a
kv create --json sets/ --type set
kv add --json sets/a x y
kv discard --json sets/a x
kv create --json strict/ --type strict
kv put --json strict/a value
kv create --json ordered/ --type lww --separator /
kv list --json
kv drop --json --yes sets/
backup run --json --now cluster
backup restore --json cluster --keyspace counters/ restored/
user add --json alice --grant v:rw+history --keys counters/ --read-keys strict/ --expires 1d
user grant --json alice clone:ro
user list --json
user key add --json alice
user key list --json
user rotate --json --keep-old --output rotated.dfs alice
user finish --json alice
user revoke --json alice clone
user delete --json alice
node list --json
node ok-to-stop --json node1
node log-level --json node1 info
cluster wait --json
gc pause --json
gc resume --json
health explain --json
"""
# What these fields contain depends on what the background workers have done so far.
TRANSIENT = re.compile(
    r"gc status: \.round\.|history purge: \.given_up\[|cluster status: .*\.(errors|workers)\["
)
# These may be null.
NULLABLE = (".commit", ".live_bytes", ".next_in", ".owner", ".readable")


def command_lines():
    """The commands and flags of `dfs`, hidden ones included, and the flags of the daemons."""
    try:
        from dfs.cli.commands import cli
    except ImportError:  # COMPAT(0.1)
        from dfs.cli.main import cli

    def walk(command, words, parent):
        context = click.Context(command, parent=parent)
        yield f"command {words}"
        for option in command.params:
            if isinstance(option, click.Option):
                yield from (f"flag {words} {flag}" for flag in option.opts + option.secondary_opts)
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                yield from walk(command.get_command(context, name), f"{words} {name}", context)

    yield from walk(cli, "dfs", None)
    for program in PROGRAMS:
        text = subprocess.check_output([sys.executable, "-m", program, "--help"], text=True)
        for options in re.findall(r"^  (-\S+(?: \S+)*)", text, re.MULTILINE):
            for flag in re.findall(r"(?:^|, )(--?[a-z][\w-]*)", options):
                yield f"flag python -m {program} {flag}"


def json_lines(run, directory):
    """The JSON fields that the tour prints; `run(*words)` runs `dfs` in `directory`."""
    (directory / "file").write_bytes(bytes(range(256)) * 100)
    for line in TOUR.strip().splitlines():
        words = shlex.split(line)
        done = run(*words)
        if done.returncode == 2 or "--json" not in words:  # 2: this release does not know it
            continue
        assert done.stdout, f"dfs {line}: {done.stderr}"
        label = line.partition(" --json")[0]
        found = (f"{label}: {field}" for field in _fields(json.loads(done.stdout), ""))
        yield from (f"json {field}" for field in found if not TRANSIENT.match(field))


def _fields(value, path):
    """Every path in a JSON value, and once more with its type unless it is null."""
    if path:
        yield path
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _fields(item, f"{path}.{key}")
    elif isinstance(value, list):
        for item in value:
            yield from _fields(item, f"{path}[]")
    elif value is not None and not path.endswith(NULLABLE):
        kind = {bool: "boolean", str: "string"}.get(type(value), "number")
        yield f"{path} {kind}"


def module_lines(root):
    """Every module of the product, with its functions and classes."""
    for top in ("dfs", *PROGRAMS):
        for file in sorted((root / top).rglob("*.py")):
            parts = file.relative_to(root).with_suffix("").parts
            if "launchers" not in parts:
                name = ".".join(parts if top == "dfs" else ("dfs", *parts))
                defined = (getattr(node, "name", "_") for node in ast.parse(file.read_text()).body)
                public = sorted({each for each in defined if each[0] != "_"})
                yield " ".join(["module", name.removesuffix(".__init__"), *public])


def missing_names(line):
    """The dotted names of a `module` line that do not import today."""
    _, name, *names = line.split()
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError:
        return {name}
    return {f"{name}.{each}" for each in names if not hasattr(module, each)}


def python_lines(root):
    """Public modules in full; of the other modules of `dfs.client`, functions and classes."""
    files = [root / "dfs" / f"{name}.py" for name in ("__init__", "blocking", "errors")]
    for file in filter(Path.exists, files + sorted((root / "dfs/client").rglob("*.py"))):
        name = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        module = importlib.import_module(name)
        for own in _defined(file, module):
            value = getattr(module, own)
            if name in PUBLIC:
                yield f"python {name} {own}{_call(value)}"
                for member in _members(value) if inspect.isclass(value) else ():
                    yield f"python {name} {own}.{member}{_call(getattr(value, member, None))}"
            elif inspect.isclass(value) or inspect.isfunction(value):
                yield f"python {name} {own}"
    yield from error_lines()


def documented_names(root):
    """Module -> the names that the Python reference shows, with `Class.member` for members."""
    use = "(?:await |async with |with )?"
    found = {}
    for page in (root / "docs/reference").glob("python-*.md"):
        text = page.read_text().replace("## Entry points", "## `dfs`")
        for module, section in re.findall(r"(?ms)^## `([\w.]+)`$(.*?)(?=^## |\Z)", text):
            names = set(re.findall(rf"(?m)^{use}(?:dfs\.)?(\w+)\(", section))
            names.update(re.findall(r"(?m)^\| `(\w+)`", section))  # the table of errors
            _, *parts = re.split(r"(?m)^(?:### |class )(\w+)", section)
            for cls, part in zip(parts[::2], parts[1::2], strict=True):
                members = re.findall(rf"(?m)^(?:    {use}|{use}{cls}\.)(\w+)[(:]", part)
                for listed in re.findall(
                    r"(?m)(?:  # .*|^(?:Fields|Methods with).*?: [^.]*)", part
                ):
                    members += re.findall(r"\w+", listed.rpartition(": ")[2])
                names.update([cls], (f"{cls}.{member}" for member in members))
            found[module] = names
    return found


def promised_python_lines(root):
    """The `module`, `python` and `error` lines that the manual of the checkout promises."""
    file = root / "dfs/version.py"  # COMPAT(0.2): the first releases may lack it
    number = re.search(r'VERSION = "(\d+)\.(\d+)', file.read_text()) if file.exists() else None
    if not number or tuple(map(int, number.groups())) <= LAST_WITH_INTERNAL_NAMES:
        yield from (*module_lines(root), *python_lines(root))
        return
    documented = documented_names(root)
    yield from (f"module {module}" for module in documented)
    for line in python_lines(root):
        kind, module, name, *_ = line.split()
        if kind == "error" or name in documented.get(module, ()):
            yield line


def error_lines():
    """The classes of `dfs.errors` with their codes and all their base classes."""
    errors = importlib.import_module("dfs.errors")
    for name, value in vars(errors).items():
        if inspect.isclass(value) and issubclass(value, errors.DfsError):
            for base in value.__mro__[1:-2]:
                yield f"error {name} {value.code} {base.__name__}"


def _defined(file, module):
    names = set(vars(module).get("__all__", ()))
    for node in ast.parse(file.read_text()).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            stored = {n.id for n in ast.walk(node) if _is_stored(n, ast.Name)}
            names.update(stored & vars(module).keys())  # without the variables of comprehensions
    return sorted(name for name in names if len(name) > 1 and name[0] != "_" and name != "log")


def _is_stored(node, kind):
    return isinstance(node, kind) and isinstance(node.ctx, ast.Store)


@functools.cache
def _members(cls):
    """The public methods and attributes of a class of dfs, those set on `self` included."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("dfs."):
            names.update(vars(base), getattr(base, "__annotations__", ()))
            for node in ast.walk(ast.parse(inspect.getsource(base))):
                if _is_stored(node, ast.Attribute) and getattr(node.value, "id", "") == "self":
                    names.add(node.attr)
    return sorted(name for name in names if name[0] != "_")


def _call(value):
    """` async(a, b=, *, c=)` for a function or class of dfs, otherwise nothing."""
    if not (inspect.isfunction(value) or inspect.isclass(value)):
        return ""
    if not value.__module__.startswith("dfs.") or getattr(value, "_is_protocol", False):
        return ""
    if inspect.isclass(value) and issubclass(value, dict):
        return ""
    try:
        signature = inspect.signature(value)
    except ValueError:  # the constructor is a built-in one
        return ""
    parts = []
    for p in signature.parameters.values():
        if p.kind is p.KEYWORD_ONLY and not any(part[0] == "*" for part in parts):
            parts.append("*")
        stars = {p.VAR_POSITIONAL: "*", p.VAR_KEYWORD: "**"}.get(p.kind, "")
        parts.append(stars + p.name + ("" if p.default is p.empty else "="))
    return f" {'async' * inspect.iscoroutinefunction(value)}({', '.join(parts)})"


def python_problem(line):
    """Why a `python` line of a release does not hold today; None if it holds."""
    _, module, name, *call = line.split(" ", 3)
    own, _, member = name.partition(".")
    try:
        value = getattr(importlib.import_module(module), own)
    except (ImportError, AttributeError) as e:
        return str(e)
    if member and member not in _members(value):
        return "the member is gone"
    value = getattr(value, member, None) if member else value
    return _call_problem(call[0], value) if call else None


def _call_problem(call, value):
    kind, _, listed = call.removesuffix(")").partition("(")
    if not callable(value) or (kind == "async") != inspect.iscoroutinefunction(value):
        return "it is no longer the same kind of callable"
    signature = inspect.signature(value)
    parts = listed.split(", ") if listed else []
    star = next((i for i, part in enumerate(parts) if part[0] == "*"), len(parts))
    named = [part for part in parts if part[0] != "*"]
    positional = [part.rstrip("=") for part in parts[:star]]
    if list(signature.parameters)[:star] != positional:
        return f"its parameters are now{_call(value)}"
    try:  # with every argument, and with only the required ones
        signature.bind(*positional, **{part.rstrip("="): 0 for part in named[star:]})
        signature.bind(
            *(part for part in named[:star] if part[-1] != "="),
            **{part: 0 for part in named[star:] if part[-1] != "="},
        )
    except TypeError as e:
        return str(e)
    return None


def main(checkout, base_port="19700"):
    root = Path(checkout).resolve()
    sys.path.insert(0, str(root))
    os.environ["PYTHONPATH"] = str(root)
    os.environ["DFS_BACKUP_TIMER"] = "0"
    with tempfile.TemporaryDirectory() as name:
        os.chdir(name)
        os.environ["DFS_CLUSTER"] = f"{name}/cluster/cluster.json"

        def run(*words):
            command = [sys.executable, "-m", "dfs.cli.main", *words]
            return subprocess.run(command, capture_output=True, text=True, check=False)

        run("cluster", "init", "--dir", "cluster", "--nodes", "1", "--base-port", base_port)
        try:
            run("cluster", "up", "--dir", "cluster").check_returncode()
            fields = set(json_lines(run, Path(name)))
        finally:
            run("cluster", "down", "--dir", "cluster")
        fields -= {field.rpartition(" ")[0] for field in fields}  # implied by the typed line
        lines = {*command_lines(), *fields, *promised_python_lines(root)}
        print(*sorted(lines), sep="\n")


if __name__ == "__main__":
    main(*sys.argv[1:])

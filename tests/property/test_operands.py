"""The file commands give their operands the meaning that GNU coreutils gives them.

Each example runs a command line of dfs on a volume in memory, and its GNU counterpart on an equal
local tree. Both must agree on success and on the resulting tree. `is_comparable` and `gnu_words`
have the differences that docs/reference/paths.md lists.

No operand leaves the temporary directory. Paths and links are relative, links lead only downwards,
and the tree lies deeper than the `..` of an operand can climb.
"""

import contextlib
import glob
import os
import re
import subprocess
import tempfile
from itertools import permutations
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from dfs.cli.runner import run
from dfs.client import paths
from tests.unit.client.support import filesystem, new_leader

TOP = "1/2/3"
DIRECTORIES = ["a", "a/sub", "b", "b/sub", "empty"]
FILES = ["f", "a/f", "a/sub/g", "b/f", "b/sub/g", "b/empty"]
LINKS = {"to-sub": "a/sub", "to-f": "f", "dangling": "nothing"}

NAMES = [*DIRECTORIES, *FILES, *LINKS, "missing", "a/missing"]
ENDINGS = ["", "", "", "", "/", "/", "/.", "/.", "//./", "/..", "/../", "/../f", "/new"]
PATHS = st.builds(str.__add__, st.sampled_from(NAMES), st.sampled_from(ENDINGS))
SOURCES = st.sampled_from(NAMES) | PATHS | st.sampled_from([".", "[ab]/f", "[ab]/.", "a/*", "*.no"])
TARGETS = st.sampled_from(["empty", "b", "b/", "to-sub", "."]) | PATHS
COPIES = ["put -f", "put -rf", "get -f", "get -rf", "cp -f", "cp -rf"]
COMMANDS = [*COPIES, "mv", "rm", "rm -r", "rm -rf", "mkdir", "mkdir -p"]


def build_locally(root, label):
    top = root / TOP
    for name in DIRECTORIES:
        (top / name).mkdir(parents=True)
    for name in FILES:
        (top / name).write_text(f"{label} {name}")
    for name, text in LINKS.items():
        (top / name).symlink_to(text)
    return top


def look_locally(root):
    def look(path):
        if path.is_symlink():
            return "link", os.readlink(path)
        return "directory" if path.is_dir() else path.read_text()

    return {str(path.relative_to(root)): look(path) for path in root.rglob("*")}


async def build_volume(fs):
    for name in DIRECTORIES:
        await paths.make_directories(fs, f"{TOP}/{name}".encode())
    for name in FILES:
        await paths.write_path(fs, f"{TOP}/{name}".encode(), f"volume {name}".encode())
    top = await paths.resolve(fs, TOP.encode())
    for name, text in LINKS.items():
        await fs.symlink(top.ino, name.encode(), text.encode())


async def look_in_volume(fs):
    async def look(path, attr):
        if attr.is_symlink:
            return "link", (await fs.readlink(attr.ino)).decode()
        return "directory" if attr.is_dir else (await paths.read_path(fs, path)).decode()

    entries = paths.walk(fs, b"", await paths.resolve(fs, b"/"))
    return {path.decode(): await look(path, attr) async for path, attr in entries if path}


def dfs(*words):
    """Run a command on a new volume. Returns its status, and the tree if it opened the volume."""
    tree = {}

    @contextlib.asynccontextmanager
    async def volume(*_, **__):
        async with filesystem(new_leader(), delegate=True) as fs:
            await build_volume(fs)
            fs.chunk_store.known_bytes = 0
            try:
                yield fs, fs.chunk_store
            finally:
                tree.update(await look_in_volume(fs))

    with (
        mock.patch("dfs.cli.common.client.volume", volume),
        mock.patch.dict(os.environ, DFS_CLUSTER=__file__),  # It only has to exist.
    ):
        return run([word.replace("v:", f"v:/{TOP}/") for word in words]), tree


def expanded(top, operands):
    """Do what a shell does."""
    patterns = [f"{top}/{operand}" for operand in operands]
    return [path for pattern in patterns for path in sorted(glob.glob(pattern)) or [pattern]]


def gnu_words(verb, flags, operands):
    if verb in ("mv", "rm", "mkdir"):
        return [verb, *flags, *operands]
    source, *_, target = operands
    if verb != "get" and re.search(r"/\.\.?/*$", source) and not os.path.exists(target):
        operands = [*operands[:-1], re.sub(r"/\./*$", "/", target)]  # dfs creates `missing/.`.
    writes_through = os.path.isfile(operands[-1])
    return ["cp", "-H", *flags, *([] if writes_through else ["--remove-destination"]), *operands]


def expected_status(gnu):
    """dfs accepts the move of an entry onto itself."""

    def is_accepted(line):
        same = re.fullmatch("mv: '(.*)' and '(.*)' are the same file", line)
        if same is None or same[1].rstrip("/").endswith(".") or same[1].endswith("to-sub/"):
            return False
        return Path(same[1]).name == Path(same[2]).name  # The tree has no hard links.

    return 0 if all(map(is_accepted, gnu.stderr.decode().splitlines())) else gnu.returncode


def is_comparable(verb, operands, has_patterns):
    *sources, target = operands
    if verb == "rm" and has_patterns:  # It skips a match that it has removed already.
        real = [Path(path).resolve() for path in operands]
        if any(one.is_relative_to(other) for one, other in permutations(real, 2)):
            return False
    if verb == "rm":  # rm(1) empties the directory behind `link/`.
        return not any(path.endswith("to-sub/") for path in operands)
    if verb in ("mv", "mkdir"):
        return True
    directories = {Path(path).resolve() for path in sources if os.path.isdir(path)}
    if any(directories & {*path.parents} for path in directories):
        return False  # cp(1) takes a directory that it meets again for a hard link, and skips it.
    if verb == "get" and os.path.isdir(f"{target}/to-sub"):  # It enters the existing link.
        return not any(path.rstrip("/").endswith("to-sub") for path in sources)
    if verb != "cp":
        return True
    if target.endswith("dangling"):  # Like cp(1) without --remove-destination, it refuses.
        return False
    if os.path.islink(f"{target}/to-f") and any(path.endswith("to-f") for path in sources):
        return False  # --remove-destination would remove the source.
    # cp(1) leaves a partial copy of a directory in itself.
    into = Path(target).resolve()
    return not any(map(into.is_relative_to, directories))


def compare(command, sources, target, require=assume):
    verb, *flags = command.split()
    targets = [] if verb in ("rm", "mkdir") else [target]
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        volume = build_locally(home / "gnu-volume", "volume")
        local = build_locally(home / "gnu-local", "local")
        ours = build_locally(home / "local", "local")
        untouched = look_locally(home / "gnu-volume")
        operands = expanded(local if verb == "put" else volume, sources)
        operands += [f"{local if verb == 'get' else volume}/{path}" for path in targets]
        has_patterns = any(map(glob.has_magic, sources))
        require(is_comparable(verb, operands, has_patterns))
        gnu = subprocess.run(
            gnu_words(verb, flags, operands),
            env=os.environ | {"LC_ALL": "C"},
            capture_output=True,
            check=False,
        )

        words = expanded(ours, sources) if verb == "put" else [f"v:{path}" for path in sources]
        words += [f"{ours}/{path}" if verb == "get" else f"v:{path}" for path in targets]
        if has_patterns and verb in ("mv", "rm"):
            flags.append("--glob")
        status, tree = dfs(verb, *flags, *words)
        assert status == expected_status(gnu), gnu.stderr
        assert (tree or untouched) == look_locally(home / "gnu-volume")
        assert look_locally(home / "local") == look_locally(home / "gnu-local")


@settings(max_examples=100)
@given(st.data(), st.sampled_from(COMMANDS), TARGETS)
def test_commands_agree_with_coreutils(data, command, target):
    operands = PATHS if command.startswith("mkdir") else SOURCES
    compare(command, data.draw(st.lists(operands, min_size=1, max_size=3)), target)


def must_compare(is_possible):
    assert is_possible


@pytest.mark.full
@pytest.mark.parametrize("command", ["put -rf", "get -rf", "cp -rf", "mv"])
@pytest.mark.parametrize(
    "operands",
    [
        "a/. b",
        "a/. .",
        "to-sub/.. empty",
        "a new/",
        "a new/.",
        "a/. new/.",
        "f new/",
        "f/. new",
        "f f empty",
        "a/f missing b/f a/sub empty",
        "a/sub b/sub empty",
        "a/. b/. f empty",
    ],
)
def test_well_known_forms_agree_with_coreutils(command, operands):
    *sources, target = operands.split()
    compare(command, sources, target, must_compare)


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ("rm -rf v:a/.", 1, "a/. ends in `.` or `..`"),
        ("rm -rf v:to-sub/", 1, "is a symbolic link"),
        ("rm -f v:a/*", 0, "--glob expands patterns"),
        ("mv v:to-f v:f", 1, "are the same file"),
        ("mv v:f v:f", 0, "at its target already"),
        ("mv v:a/sub v:a", 0, "at its target already"),
        ("mv -n v:f v:a", 1, "a/f exists already"),
        ("cp -f v:to-f v:", 1, "onto itself"),
        ("cp -rf v:a/. v:a/sub", 1, "overlaps"),
    ],
)
def test_a_doubtful_command_explains_itself_and_changes_nothing(
    tmp_path, capsys, line, status, message
):
    build_locally(tmp_path, "volume")
    assert dfs(*line.split()) == (status, look_locally(tmp_path))
    assert message in capsys.readouterr().err


@pytest.mark.full
@pytest.mark.parametrize(
    "line",
    [
        "put -q f v:new",
        "get -q v:f new",
        "cp -q v:f v:new",
        "sync -q a v:new",
        "mv -f v:f v:a",
        "rm -f v:*.no",
    ],
)
def test_a_quiet_command_prints_nothing(tmp_path, monkeypatch, capsys, line):
    monkeypatch.chdir(build_locally(tmp_path, "local"))
    status, _ = dfs(*line.split())
    assert (status, *capsys.readouterr()) == (0, "", "")


def test_mv_replaces_a_file_with_a_warning(capsys):
    status, tree = dfs("mv", "v:f", "v:a")
    assert (status, tree[f"{TOP}/a/f"]) == (0, "volume f")
    assert f"replaced v:/{TOP}/a/f" in capsys.readouterr().err


@pytest.mark.parametrize("verb", ["get", "cp", "mv"])
def test_a_lone_operand_lacks_its_target(capsys, verb):
    assert run([verb, "v:/file"]) == 2
    assert "Missing argument 'TARGET'" in capsys.readouterr().err


def test_sync_creates_a_target_that_ends_in_a_dot():
    status, tree = dfs("sync", "v:a", "v:new/.")
    assert (status, tree[f"{TOP}/new/f"]) == (0, "volume a/f")

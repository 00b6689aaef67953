"""What a user's program and type checker find in an installed wheel, and in a checkout."""

import re
import subprocess
import sys
import sysconfig
import venv
import zipfile

import pytest
from manual.pages import ROOT

from tests.support.released import PROGRAMS

pytestmark = pytest.mark.full

SHORT_NAMES = """
import sys, types
sys.meta_path.append(types.SimpleNamespace(find_module=lambda *_: None))  # as an old `six` does
import chunkserver.boot, fuse.forms, metadata.journal.quorum
import metadata.requests as moved
import importlib.util

for name in ("chunkserver.boot", "fuse", "fuse.forms", "metadata.journal.quorum"):
    assert sys.modules[name] is sys.modules[f"dfs.{name}"]
    assert sys.modules[name].__spec__.name == f"dfs.{name}"
assert moved is sys.modules["dfs.metadata.requests"]
assert importlib.util.find_spec("metadata.nothing") is None
print(metadata.__file__)
"""
# A checker must report exactly the lines with the comment.
MISTAKES = """
import dfs.blocking
from dfs.client import lifetime
from dfs.client.attributes import Attr
from dfs.client.chunkio import ChunkClient
from dfs.client.connect import Cluster
from dfs.client.filesystem import open_filesystem
from dfs.client.paths import remove_tree
from dfs.client.session import Session, open_session

dfs.open_volmue  # wrong
dfs.open_volume(None, "v", mode="ro", cache_bytes=1)
dfs.open_volume(None, "v", mdoe="ro")  # wrong
dfs.blocking.open_volume(None, "v", mdoe="ro")  # wrong
dfs.blocking.connect(timeuot=1)  # wrong
with dfs.blocking.open_volume(None, "v", mode="ro", cache_bytes=1) as volume:
    volume.write_text("file", b"bytes")  # wrong
    attr: Attr = volume.stat("file")
    attr.szie  # wrong

async def main(cluster: Cluster, session: Session, chunks: ChunkClient) -> None:
    lifetime.open_filesystem(cluster, b"", lambda _: chunks, mdoe="ro")  # wrong
    lifetime.filesystem_of(session, lambda _: chunks, cache_bytes="1G")  # wrong
    open_session(cluster, "name")  # wrong
    await chunks.put("text")  # wrong
    async with open_filesystem(cluster, b"", lambda _: chunks, mode="ro") as fs:
        await remove_tree(fs, b"/path")
        await remove_tree(fs, "/path")  # wrong
"""
MYPY_SETTINGS = """
[mypy]
check_untyped_defs = True
[mypy-dask.*,fsspec.*,pandas.*,pyarrow.*]
ignore_missing_imports = True
follow_imports = skip
"""
PYRIGHT_SETTINGS = '{"typeCheckingMode": "standard", "useLibraryCodeForTypes": false}'


def run(*words, cwd):
    return subprocess.check_output(words, cwd=cwd, text=True)


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """An environment with the wheel. It borrows our dependencies, but does not see the checkout."""
    base = tmp_path_factory.mktemp("installed")
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", base, cwd=ROOT)
    venv.create(base, symlinks=True)
    (packages,) = base.glob("lib/*/site-packages")
    (wheel,) = base.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(packages)
    (packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    return base


@pytest.fixture(params=["wheel", "checkout"])
def home(request, installed):
    """A working directory in which the environment's Python finds this form of dfs."""
    return installed if request.param == "wheel" else ROOT


@pytest.fixture
def python(installed, home, tmp_path):
    """Runs the environment's Python. `tmp_path` is last on its path, like an editable project."""
    (packages,) = installed.glob("lib/*/site-packages")
    link = packages / "other_project.pth"
    link.write_text(str(tmp_path))
    yield lambda *words: run(installed / "bin/python", "-E", *words, cwd=home)
    link.unlink()


def test_short_names_give_todays_modules_without_an_import_of_dfs(python, home, tmp_path):
    (tmp_path / "metadata").mkdir()  # A directory of data is no other project.
    assert python("-c", SHORT_NAMES).startswith(str(home))


def test_short_names_do_not_shadow_other_projects(python, tmp_path):
    for name in ("fuse.py", "metadata/__init__.py", "metadata/node.py", "chunkserver/boot.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("print(__name__)")
    output = python("-c", "import dfs.fuse, fuse, metadata.node, chunkserver.boot")
    assert output.split() == ["fuse", "metadata", "metadata.node", "chunkserver.boot"]


@pytest.mark.parametrize("program", PROGRAMS)
def test_short_names_still_start_the_programs(python, tmp_path, program):
    (tmp_path / "fuse.py").touch()
    assert f"python -m {program}" in python("-m", program, "--help")


def examples():
    """The guides' Python blocks, with a file name for each. The reference has only signatures."""
    for page in (ROOT / "README.md", *ROOT.glob("docs/*.md")):
        for number, code in enumerate(re.findall(r"(?ms)^```python\n(.*?)^```", page.read_text())):
            yield f"{page.stem}_{number}.py", code


@pytest.mark.parametrize(
    ("checker", "option"), [("mypy", "--python-executable"), ("basedpyright", "--pythonpath")]
)
def test_type_checkers_accept_the_manual_and_reject_mistakes(
    installed, tmp_path, monkeypatch, checker, option
):
    files = dict(examples())
    assert {"README_0.py", "python_0.py", "fsspec_0.py"} <= files.keys()
    files["mistakes.py"] = MISTAKES
    files["mypy.ini"] = MYPY_SETTINGS
    files["pyrightconfig.json"] = PYRIGHT_SETTINGS
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    command = [sys.executable, "-m", checker, option, installed / "bin/python", "."]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    reported = set(re.findall(r"(\w+\.pyi?:\d+):(?:\d+ -)? error", done.stdout))
    lines = enumerate(MISTAKES.splitlines(), start=1)
    expected = {f"mistakes.py:{number}" for number, line in lines if line.endswith("# wrong")}
    assert reported == expected, done.stdout + done.stderr

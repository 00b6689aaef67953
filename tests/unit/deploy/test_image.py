"""The steps of the Dockerfile, without Docker.

A wheel of the copied files is installed in a new environment.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
DOCKERFILE = (ROOT / "deploy/docker/Dockerfile").read_text().replace("\\\n", " ")
GIT, COMMIT = ".gi[t]", "0123456789" * 4


def instructions(name):
    return re.findall(rf"^{name} (.*)$", DOCKERFILE, re.MULTILINE)


def run(*words, cwd="/"):
    env = {k: v for k, v in os.environ.items() if k not in ("PYTHONPATH", "DFS_CLUSTER")}
    done = subprocess.run(
        list(map(str, words)), cwd=cwd, env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    """The environment that the build stages make, by the Dockerfile's COPY and RUN lines."""
    base = tmp_path_factory.mktemp("image")
    source, target = base / "src", base / "opt"
    source.mkdir()
    for line in instructions("COPY"):
        if line.startswith("--from"):
            continue
        *names, where = line.split()
        (source / where).mkdir(exist_ok=True)
        for name in names:
            if name == GIT:
                (source / where / "HEAD").write_text("ref: refs/heads/main\n")
                (source / where / "packed-refs").write_text(f"{COMMIT} refs/heads/main\n")
            elif (ROOT / name).is_dir():
                ignore = shutil.ignore_patterns("__pycache__")
                shutil.copytree(
                    ROOT / name, source / where, symlinks=True, ignore=ignore, dirs_exist_ok=True
                )
            else:
                shutil.copy(ROOT / name, source / where)
    for line in instructions("RUN"):
        if line.startswith("python3 "):
            line = line.replace("/opt/dfs", str(target)).replace("/staged", f"{base}/staged")
            line = line.replace("python3 ", f"{shlex.quote(sys.executable)} ")
            run("sh", "-c", line.replace("--no-cache-dir", ""), cwd=source)
    shutil.copytree(f"{base}/staged{target}", target, dirs_exist_ok=True)
    return target / "bin"


@pytest.mark.full
def test_programs_run_outside_the_checkout(image):
    assert "Use and operate dfs" in run(image / "dfs", "--help")
    run(image / "mount.dfs", "photos", "/mnt", "-f")
    for program in ("metadata", "chunkserver", "fuse"):
        assert f"python -m {program}" in run(image / "python", "-m", program, "--help")


@pytest.mark.full
def test_the_image_knows_its_commit(image):
    assert run(image / "dfs", "--version").endswith(f" (commit {COMMIT[:12]})\n")


@pytest.mark.full
def test_every_module_is_in_the_wheel(image):
    find = "import sys, pathlib; print(next(p for p in sys.path if p.endswith('site-packages')))"
    installed = Path(run(image / "python", "-c", find).strip())
    ours = {p.relative_to(ROOT) for p in (ROOT / "dfs").rglob("*.py")}
    for package in ("metadata", "chunkserver", "fuse"):
        ours |= {"dfs" / p.relative_to(ROOT) for p in (ROOT / package).rglob("*.py")}
    everything = {p.relative_to(installed) for p in (installed / "dfs").rglob("*.py")}
    assert ours == everything
    for assets in ("dfs/dashboard/static", "dfs/dashboard/templates"):
        assert sorted(os.listdir(installed / assets)) == sorted(os.listdir(ROOT / assets))
    # importing is the real proof: nothing reaches for the checkout or for a test dependency
    modules = sorted(
        ".".join(p.with_suffix("").parts).removesuffix(".__init__")
        for p in everything
        # The contracts are tests, and need pytest.
        if p.name != "__main__.py" and p.parent.name not in ("launchers", "contracts")
    )
    run(image / "python", "-P", "-c", "import " + ", ".join(modules))


@pytest.mark.full
def test_the_wheel_installs_only_one_top_level_package(image):
    for name in ("metadata", "chunkserver", "fuse"):
        assert not list(image.parent.glob(f"lib/*/site-packages/{name}*"))
        output = run(image / "python", "-P", "-c", f"import {name}; print({name}.__name__)")
        assert output.split() == [f"dfs.{name}"]


@pytest.mark.full
def test_foreign_modules_with_our_names_are_not_shadowed_and_units_start_ours(image):
    find = "import sys; print(next(p for p in sys.path if p.endswith('site-packages')))"
    installed = Path(run(image / "python", "-c", find).strip())
    theirs = [installed / f"{name}.py" for name in ("metadata", "fuse")]
    try:
        for module in theirs:
            module.write_text("print('theirs')")
        assert run(image / "python", "-P", "-c", "import metadata, fuse") == "theirs\ntheirs\n"
        for name in ("metadata", "fuse"):
            output = run(image / "python", "-P", "-m", "dfs.launch", "-m", name, "--help")
            assert f"python -m {name}" in output
    finally:
        for module in theirs:
            module.unlink(missing_ok=True)


@pytest.mark.full
def test_the_image_can_create_a_cluster(image, tmp_path):
    output = run(image / "dfs", "cluster", "init", "--dir", tmp_path / "c", "--nodes", "3")
    assert "made cluster" in output


def test_the_build_context_contains_the_copied_files():
    ignore = (ROOT / "deploy/docker/Dockerfile.dockerignore").read_text().splitlines()
    allowed = {line[1:] for line in ignore if line.startswith("!")}
    copied = [line.split()[:-1] for line in instructions("COPY") if not line.startswith("--from")]
    references = {".git/HEAD", ".git/packed-refs", ".git/refs/heads"}  # never .git/config
    assert allowed == {name for names in copied for name in names} - {GIT} | references
    assert all((ROOT / name).exists() for name in allowed - references)

"""The main job runs from a wheel that `python -m build` makes, on every supported kind of Python.

The quick test imitates a portable build of Python.  `--slow` installs the wheel for real: on this
Python with the newest dependencies, and on the newest Python of conda-forge, which needs
`micromamba`.  The gate installs it with the lowest declared version of every dependency.
"""

import os
import re
import signal
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from random import Random

import pytest

from dfs.mounts.serving import servers_of
from tests.support.clusters.localcluster import LocalCluster
from tests.support.plugins.needs import require

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("dfs", "metadata", "chunkserver", "fuse")
DEVELOPMENT_EXTRAS = ("unprivileged-test", "test-quick", "test", "bench", "bench-rocksdb")
# Tests for the libraries that `main_job` does not use, or hardly.
USERS_OF_LIBRARIES = (
    # awscrt and h11
    "unit/s3/auth/test_body.py",
    "integration/access/test_s3_gateway.py::test_multipart_with_a_checksum_of_the_whole_object",
    # click and rich
    "unit/cli/test_completion.py",
    "unit/cli/test_grammar.py",
    "unit/cli/test_progress_line.py",
    # cryptography, obstore and pyrage
    "integration/geo/test_scheduled_backups.py::test_an_encrypted_volume_goes_through_s3_to_another_cluster",
    "integration/geo/test_scheduled_backups.py::test_the_bucket_store_and_its_errors",
    "unit/admin/backups/test_runner.py::test_encryption_hides_names_and_detects_changed_parts",
    # fsspec
    "integration/access/test_fsspec.py::test_files_behave_like_local_ones",
    "integration/access/test_fsspec.py::test_ranges_appends_keys_and_pickling_work",
    "integration/access/test_fsspec.py::test_moves_and_removals_lose_nothing_else",
    "integration/access/test_fsspec.py::test_a_transaction_publishes_or_discards",
    # grpcio and protobuf
    "integration/containers/test_csi.py::test_volumes_are_created_changed_and_deleted",
    "integration/containers/test_csi.py::test_snapshots_and_clones_contain_the_earlier_writes",
    # hypercorn, jinja2, starlette and prometheus-client
    "integration/access/test_dashboard.py::test_files_are_listed_and_downloaded_as_attachments",
    "integration/access/test_dashboard.py::test_prometheus_reads_metrics_with_the_token",
    # pathspec
    "unit/client/transfer/test_sync.py::test_patterns",
    # pyeclib
    "unit/chunks/test_fragments.py",
)
# Names that Debian's Python has and conda-forge's has not, apart from exotic socket families.
MISSING = (
    r"os\.(pidfd_open|P_PIDFD|memfd_create|MFD_\w+|RWF_\w+|copy_file_range)"
    r"|signal\.pidfd_send_signal|socket\.(TCP_NOTSENT_LOWAT|SO_INCOMING_CPU|IPPROTO_MPTCP)"
    r"|fcntl\.F_\w*SEAL\w*|mmap\.MADV_FREE|select\.EPOLLEXCLUSIVE"
)
SITECUSTOMIZE = f"""
import fcntl, mmap, os, re, select, signal, socket

for module in (fcntl, mmap, os, select, signal, socket):
    for name in dir(module):
        if re.fullmatch({MISSING!r}, module.__name__ + "." + name):
            delattr(module, name)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)

def without_flags(real):
    def call(fd, buffers, offset, flags=0):
        if flags:
            raise NotImplementedError("flags unavailable on this platform")
        return real(fd, buffers, offset)
    return call

os.preadv, os.pwritev = without_flags(os.preadv), without_flags(os.pwritev)
"""


def run(*words, **options):
    done = subprocess.run(
        list(map(str, words)), capture_output=True, text=True, check=False, **options
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def sources():
    """Our Python files, each under its path in the wheel."""
    found = {}
    for package in PACKAGES:
        for directory, _, names in os.walk(ROOT / package):  # which does not follow the links
            for file in (Path(directory, name) for name in names if name.endswith(".py")):
                prefix = "" if package == "dfs" else "dfs/"
                found[f"{prefix}{file.relative_to(ROOT)}"] = file
    return found


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """The wheel that is built from the source archive."""
    dist = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "build", "--no-isolation", "--outdir", dist, ROOT)
    (built,) = dist.glob("*.whl")
    return built


class InstalledCluster(LocalCluster):
    """A cluster that is run by another installation of dfs than the checkout."""

    def __init__(self, base, command, nodes, **env):
        super().__init__(base, nodes=nodes)
        self.command = command
        self.env.pop("PYTHONPATH", None)
        self.env |= env

    def dfs(self, *args, check=True, timeout=120):
        command = list(map(str, (*self.command, *args)))
        done = subprocess.run(
            command, env=self.env, cwd=self.dir.parent, capture_output=True, text=True, timeout=timeout, check=False
        )  # fmt: skip
        assert not (check and done.returncode), f"{args}: {done.stderr}\n{self.logs()}"
        return done


def main_job(cluster):
    """Start a cluster, put, mount, kill the mount's server, get, and stop everything."""
    base, data = cluster.dir.parent, Random(1).randbytes(300_000)
    (base / "original").write_bytes(data)
    try:
        cluster.init().up()
        cluster.dfs("volume", "create", "v")
        cluster.dfs("put", "original", "v:/put")
        mount = cluster.mount("v", base / "mount", "--survive")
        with open(mount / "put", "rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            for offset in (0, 200_000, 100_000):
                assert os.pread(file.fileno(), 100, offset) == data[offset : offset + 100]
            os.kill(serving_process(cluster), signal.SIGKILL)
            assert file.read() == data
        (mount / "written").write_bytes(data[::-1])
        cluster.umount(mount)
        cluster.dfs("get", "v:/written", "copy")
        assert (base / "copy").read_bytes() == data[::-1]
        assert "fsync" in cluster.dfs("bench", "--size", "1MiB", "--files", 2).stdout
        cluster.down()
        for log in (cluster.dir / "log").iterdir():
            assert "Traceback" not in log.read_text(), log.read_text()
    finally:
        cluster.destroy()


def serving_process(cluster):
    (pid_file,) = (cluster.dir / "run").glob("mount*.pid")
    return servers_of(int(pid_file.read_text()))[-1]


@pytest.mark.full
def test_the_wheel_has_every_module_once(wheel):
    with zipfile.ZipFile(wheel) as archive:
        assert sorted(n for n in archive.namelist() if n.endswith(".py")) == sorted(sources())


@pytest.mark.full
def test_the_wheel_records_the_commit(wheel):
    with zipfile.ZipFile(wheel) as archive:
        assert archive.read("dfs/COMMIT").decode() == run("git", "rev-parse", "HEAD", cwd=ROOT)


def test_no_module_uses_a_name_that_portable_pythons_lack():
    """Use `dfs.system.linux` instead."""
    used = {
        f"{name}: {found[0]}"
        for name, file in sources().items()
        for found in re.finditer(rf"\b({MISSING})\b", file.read_text())
    }
    assert not used


@pytest.mark.full
@pytest.mark.mount
def test_the_wheel_runs_without_those_names(wheel, tmp_path):
    site = tmp_path / "site"
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
    (site / "sitecustomize.py").write_text(SITECUSTOMIZE)
    (script,) = site.glob("*.data/scripts/dfs")
    cluster = InstalledCluster(tmp_path, [sys.executable, script], nodes=1, PYTHONPATH=str(site))
    where = "import dfs, os; print(dfs.__file__, hasattr(os, 'pidfd_open'))"
    output = run(sys.executable, "-P", "-c", where, env=cluster.env)
    assert output.split() == [str(site / "dfs/__init__.py"), "False"]
    main_job(cluster)


def lowest_versions():
    """The lower bounds of the dependencies and of all extras for users, as exact requirements."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = list(project["dependencies"])
    for extra, requirements in project["optional-dependencies"].items():
        if extra not in DEVELOPMENT_EXTRAS:
            wanted += requirements
    assert all(">=" in requirement for requirement in wanted)
    return [requirement.replace(">=", "==") for requirement in wanted]


@pytest.mark.full
@pytest.mark.mount
def test_the_lowest_declared_versions_work(wheel, tmp_path):
    """The main job runs from the wheel.  The checkout's own tests then use each library."""
    python = tmp_path / "python/bin/python"
    run(sys.executable, "-m", "venv", tmp_path / "python")
    tools = ["pytest", "hypothesis", "boto3", "httpx"]
    run(python, "-m", "pip", "install", wheel, *lowest_versions(), *tools)
    main_job(InstalledCluster(tmp_path, [python.with_name("dfs")], nodes=1))

    env = os.environ | {"PYTHONPATH": str(ROOT), "PATH": f"{python.parent}:{os.environ['PATH']}"}
    # Old libraries may use what their own newer dependencies have deprecated.
    options = ["-q", "--tb=short", "-W", "ignore::DeprecationWarning", "-p", "no:cacheprovider"]
    pytest_command = [python, "-m", "pytest", *options, f"--basetemp={tmp_path}/t"]
    run(*pytest_command, *(f"tests/{name}" for name in USERS_OF_LIBRARIES), cwd=ROOT, env=env)
    on_pyfuse3 = env | {"DFS_FUSE_TRANSPORT": "pyfuse3"}
    run(*pytest_command, "--quick", "tests/mount/test_posix_io.py", cwd=ROOT, env=on_pyfuse3)


@pytest.mark.slow
@pytest.mark.mount
@pytest.mark.parametrize("kind", ["newest dependencies", "conda-forge"])
def test_the_installed_wheel_runs(wheel, tmp_path, kind):
    prefix = tmp_path / "python"
    if kind != "conda-forge":
        run(sys.executable, "-m", "venv", prefix)
    else:
        require("micromamba")
        run("micromamba", "create", "-y", "-p", prefix, "-c", "conda-forge", "python", "pip")
    python = prefix / "bin/python"
    run(python, "-m", "pip", "install", f"{wheel}[csi]")
    run(python, "-P", "-c", "import dfs.blocking, dfs.csi.driver, dfs.mountservice.service")
    main_job(InstalledCluster(tmp_path, [prefix / "bin/dfs"], nodes=3))


@pytest.mark.slow
@pytest.mark.parametrize(
    "install",
    [
        "pipx install",
        "uv tool install --python tools/bin/python",
        "python -m venv . && bin/pip install",
        "python -m venv --without-pip . && pip --python bin/python install",
    ],
)
def test_the_command_in_the_error_installs_a_missing_extra(wheel, tmp_path, install):
    run(sys.executable, "-m", "venv", tmp_path / "tools")
    if install.startswith(("pipx", "uv")):
        run(tmp_path / "tools/bin/pip", "install", install.split()[0])
    env = os.environ | {"PATH": f"{tmp_path}/tools/bin:/usr/bin:/bin", "PYTHONPATH": ""}
    env |= dict.fromkeys(["PIPX_HOME", "PIPX_MAN_DIR", "UV_TOOL_DIR"], f"{tmp_path}/home")
    env |= dict.fromkeys(["PIPX_BIN_DIR", "UV_TOOL_BIN_DIR"], f"{tmp_path}/bin")

    def sh(script):
        return run("sh", "-c", script, cwd=tmp_path, env=env)

    sh(f"{install} {wheel}")
    for command in ("s3 serve", "dashboard"):
        attempt = f"! bin/dfs {command} --cluster absent.json 2>&1"
        sh(re.search(r"install the extra `\w+` with `(.*)`", sh(attempt))[1])
        assert "absent.json" in sh(attempt)

"""The quickstart on machines that lack FUSE or a compiler."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
# The demo prefers the default ports, which other tests expect to be free.
OWN_NETWORK = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]


def quickstart(directory, overrides, *arguments):
    """Run a copy of the script in this environment, with some functions of lib.sh replaced."""
    (directory / "deploy").mkdir(exist_ok=True)
    library = f". '{DEPLOY}/lib.sh'; VENV='{sys.prefix}'\n{overrides}\n"
    (directory / "deploy/lib.sh").write_text(library)
    script = shutil.copy(DEPLOY / "quickstart.sh", directory / "deploy")
    env = os.environ | {"DFS_DEMO_SMALL": "1", "DFS_DEMO_DIR": str(directory / "demo")}
    done = subprocess.run(
        [*OWN_NETWORK, script, *arguments], env=env, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.full
def test_without_fuse_the_quickstart_copies_a_file_and_names_the_missing_device(tmp_path):
    overrides = "setup() { :; }; has_fuse() { false; }"
    try:
        output = quickstart(tmp_path, overrides)
    finally:
        quickstart(tmp_path, overrides, "down")
    assert "skipping the mount, because there is no /dev/fuse" in output
    assert "the downloaded four-mib matches the original" in output
    assert not (tmp_path / "demo/cluster.json").exists()


def test_the_quickstart_asks_for_neither_a_compiler_nor_pyfuse3(tmp_path):
    overrides = """
        missing_for_pyfuse3() { echo gcc; }
        install_packages() { echo "$extras" "$@"; exit; }
    """
    extras, *packages = quickstart(tmp_path, overrides).split()
    assert extras == "s3,dashboard"
    assert set(packages) <= {"python3-venv", "fuse3"}

"""The release workflow builds only from a tag that names the version."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from dfs.version import VERSION

ROOT = Path(__file__).resolve().parents[3]
WORKFLOW = ROOT / ".github/workflows/release.yaml"


def run_first_script(checkout, tag, exports):
    steps = yaml.safe_load(WORKFLOW.read_text())["jobs"]["build"]["steps"]
    script = next(step["run"] for step in steps if "run" in step)
    return subprocess.run(
        ["bash", "-eo", "pipefail", "-c", script],
        cwd=checkout,
        env={**os.environ, "GITHUB_REF_NAME": tag, "GITHUB_ENV": str(exports)},
        capture_output=True,
        text=True,
        check=False,
    )


def test_the_tag_of_this_version_is_accepted(tmp_path):
    assert run_first_script(ROOT, f"v{VERSION}", tmp_path / "env").returncode == 0
    assert (tmp_path / "env").read_text() == f"VERSION={VERSION}\n"


@pytest.mark.parametrize("tag", ["v0.0.1", f"v{VERSION}-rc1", f"v{VERSION.rpartition('.')[0]}"])
def test_another_tag_is_refused(tmp_path, tag):
    done = run_first_script(ROOT, tag, tmp_path / "env")
    assert done.returncode == 1
    assert f"The tag is {tag}, but dfs/version.py has {VERSION}." in done.stdout


def test_a_chart_of_another_version_is_refused(tmp_path):
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    (tmp_path / "dfs").mkdir()
    (tmp_path / "dfs/version.py").write_text('VERSION = "99.0.0"')
    done = run_first_script(tmp_path, "v99.0.0", tmp_path / "env")
    assert done.returncode == 1
    assert "Chart.yaml" in done.stdout


@pytest.mark.skipif(not shutil.which("actionlint"), reason="actionlint is not installed")
def test_actionlint_accepts_the_workflow():
    done = subprocess.run(
        ["actionlint", *WORKFLOW.parent.iterdir()], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout

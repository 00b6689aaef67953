"""The release workflow builds only from a tag that names the version."""

import os
import re
import subprocess
import tarfile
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


def test_the_published_chart_names_the_image_of_both_architectures(tmp_path):
    """Runs the job's scripts with programs that only record their arguments."""
    jobs = yaml.safe_load(WORKFLOW.read_text())["jobs"]
    (tmp_path / "dist").mkdir()
    with tarfile.open(tmp_path / f"dist/dfs-{VERSION}.tgz", "w:gz") as archive:
        archive.add(ROOT / "deploy/k8s/chart", "dfs")
    scripts = [step["run"] for step in jobs["publish"]["steps"] if "run" in step]
    fakes = 'docker() { echo docker "$@"; }; helm() { echo helm "$@"; }'
    variables = {"GITHUB_REF_NAME": f"v{VERSION}", "GITHUB_REPOSITORY_OWNER": "Owner"}
    calls = "".join(
        subprocess.check_output(
            ["bash", "-eo", "pipefail", "-c", f"{fakes}\n{script}"],
            cwd=tmp_path,
            env={"PATH": "/usr/bin:/bin", **variables},
            text=True,
        )
        for script in scripts
    )
    image = f"ghcr.io/owner/dfs:{VERSION}"
    built = [each["arch"] for each in jobs["image"]["strategy"]["matrix"]["include"]]
    assert built == ["amd64", "arm64"]
    assert all(f"docker push {image}-{arch}\n" in calls for arch in built)
    assert re.search(f"imagetools create -t {image} .* {image}-amd64 {image}-arm64\n", calls)
    for name in ("values.yaml", "defaults.yaml"):
        assert yaml.safe_load((tmp_path / "dfs" / name).read_text())["image"] == image
    assert calls.endswith(f"helm push dfs-{VERSION}.tgz oci://ghcr.io/owner/charts\n")


@pytest.mark.needs("actionlint")
def test_actionlint_accepts_the_workflow():
    done = subprocess.run(
        ["actionlint", *WORKFLOW.parent.iterdir()], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout


def test_nothing_is_published_before_the_slow_tier_and_the_newest_python_pass():
    jobs = yaml.safe_load(WORKFLOW.read_text())["jobs"]
    awaited = [jobs[name].get("with") for name in jobs["publish"]["needs"]]
    assert {"option": "--slow", "arguments": "--shard ${{ matrix.shard }}"} in awaited
    assert {"option": "--sweep", "arguments": "60"} in awaited
    assert {"option": "--gate", "newest-python": True} in awaited

"""A copy of the test machinery that has a few small tests of its own."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.tiers.membership import ROOT

RESULTS = shutil.ignore_patterns("results.tsv*")
CONFTEST = """
from tests.support.plugins import sweeps, verdicts
from tests.support.plugins.cputime import CpuTimes
from tests.support.plugins.needs import Needs
from tests.support.plugins.skips import StrictSkips, is_ci
from tests.support.plugins.tiers import TierSelection

def pytest_addoption(parser):
    for name in ("--quick", "--gate", "--slow"):
        parser.addoption(name, action="store_true")
    parser.addoption("--files")
    parser.addoption("--cpu-times")
    sweeps.add_options(parser)
    verdicts.add_options(parser)

def pytest_configure(config):
    config.pluginmanager.register(selection := TierSelection(config))
    config.pluginmanager.register(sweeps.plugin_for(config))
    config.pluginmanager.register(Needs())
    if is_ci():
        config.pluginmanager.register(StrictSkips(selection.tier))
    if config.getoption("--verdicts"):
        config.pluginmanager.register(verdicts.Verdicts(config, selection.tier), "verdicts")
    if report := config.getoption("--cpu-times"):
        config.pluginmanager.register(CpuTimes(report))
"""
HEADER = """
import os, subprocess, time
import pytest

@pytest.fixture
def released(): ...

def note(text):
    with open("ran", "a") as file:
        print(text, file=file)
"""


def _finish(process):
    output, _ = process.communicate()
    return process.returncode, output


class Project:
    def __init__(self, root):
        self.root = root
        shutil.copytree(ROOT / "tests/tiers", root / "tests/tiers", ignore=RESULTS)
        shutil.copytree(ROOT / "tests/support/plugins", root / "tests/support/plugins")
        for tier in ("default", "gate"):
            self.write(f"tests/tiers/durations/{tier}.tsv", "")
        subprocess.run(["git", "init", "-q", root], check=True)
        self.write(".gitignore", "ran\nswitch\n__pycache__\n.pytest_cache\n")
        self.write("pytest.ini", "[pytest]\ntestpaths = tests\npythonpath = .\n")
        self.write("tests/conftest.py", CONFTEST)
        self.write("tests/lint.sh", "#!/bin/sh\necho linters >> ran\n").chmod(0o755)
        self.write("tests/mount/test_posix_io.py", "")
        self.add("mount/test_posix_files.py", "note(os.getenv('DFS_FUSE_TRANSPORT', 'kernel'))")

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def add(self, name, body, marks=(), arguments=""):
        decorators = "".join(f"@pytest.mark.{mark}\n" for mark in marks)
        self.write(
            f"tests/{name}", f"{HEADER}\n{decorators}def test_shared({arguments}):\n    {body}\n"
        )

    def start(self, tier, *arguments):
        return self._start_module("tests.tiers.run", "--tier", tier, *arguments)

    def pytest(self, *arguments):
        return _finish(self._start_module("pytest", *arguments))

    def _start_module(self, *words):
        command = [sys.executable, "-m", *words]
        env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.Popen(command, cwd=self.root, env=env, stdout=subprocess.PIPE, text=True)

    def run(self, tier, *arguments):
        return _finish(self.start(tier, *arguments))

    def ran(self):
        path = self.root / "ran"
        return sorted(path.read_text().split()) if path.exists() else []


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.delenv("CI", raising=False)  # It would turn the copy's skips into failures.
    return Project(tmp_path)

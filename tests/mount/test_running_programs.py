"""A file that runs on one mount cannot be written on another, and the reverse (ETXTBSY)."""

import errno
import json
import os
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from tests.mount.differential import errno_of
from tests.mount.survivingmount import Mount

pytestmark = [pytest.mark.mount, pytest.mark.full]

VOLUME = "programs"
CAT = shutil.which("cat")


@pytest.fixture
def pair(sides, request):
    """The path of one program on two mounts."""
    one, two = (sides.mount(VOLUME, which=n) / request.node.name for n in (0, 1))
    one.mkdir()
    shutil.copy(CAT, one / "cat")
    return one / "cat", two / "cat"


@contextmanager
def running(path):
    with subprocess.Popen([path], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield
        assert process.communicate(b"alive", timeout=60) == (b"alive", None)


def run(path):
    subprocess.run([path, os.devnull], check=True)


def reopen(path, flags=os.O_WRONLY):
    os.close(os.open(path, flags))


@pytest.mark.parametrize(
    "change",
    [
        reopen,
        lambda path: reopen(path, os.O_RDONLY | os.O_TRUNC),
        lambda path: os.truncate(path, 0),
    ],
    ids=["open", "read-only-truncation", "truncate"],
)
def test_a_running_program_cannot_be_changed_until_it_ends(pair, change):
    one, two = pair
    with running(two):
        assert errno_of(change, one) == errno.ETXTBSY
    change(one)


def test_a_running_program_can_be_run_read_and_replaced(sides, pair):
    one, two = pair
    with running(two), running(one):
        locks = json.loads(sides.cluster.dfs("locks", VOLUME, "--json").stdout)["locks"]
        assert not locks  # No program has taken one.
        shutil.copy(one, one.with_name("new"))
        one.with_name("new").rename(one)
        reopen(one)


@pytest.mark.parametrize("how", ["opened", "created", "made-executable"])
def test_a_file_that_is_open_for_writing_does_not_run(pair, how):
    one, two = pair
    content = one.read_bytes()
    if how != "opened":
        one.unlink()
    mode = 0o644 if how == "made-executable" else 0o755
    with open(os.open(one, os.O_CREAT | os.O_WRONLY, mode), "wb", buffering=0) as file:
        file.write(content)
        if how == "made-executable":
            one.chmod(0o755)
        assert errno_of(run, two) == errno.ETXTBSY
        reopen(two)  # Writers do not keep each other out.
    run(two)


def test_a_script_that_runs_again_and_again_can_be_rewritten(pair):
    one, two = pair
    one.write_text("#!/bin/sh\n")
    with subprocess.Popen(["sh", "-c", 'while :; do "$0" && echo; done', two], stdout=-1) as loop:
        try:
            loop.stdout.readline()
            one.write_text("#!/bin/sh\n:\n")
        finally:
            loop.kill()


def test_a_program_of_a_read_only_mount_is_protected(sides, pair):
    one, _ = pair
    with running(sides.mount(VOLUME, "--read-only") / one.parent.name / "cat"):
        assert errno_of(reopen, one) == errno.ETXTBSY


def test_a_program_of_a_lone_mount_is_protected_from_a_later_mount(sides):
    program = sides.mount("busy-alone") / "cat"
    shutil.copy(CAT, program)
    with running(program):
        assert errno_of(reopen, sides.mount("busy-alone", which=1) / "cat") == errno.ETXTBSY


@pytest.mark.kernel_transport("--survive needs it")
def test_the_claims_outlast_a_replaced_mount_process(sides):
    mount = Mount(sides, "busy-survive")
    other = sides.mount("busy-survive")
    for name in ("run", "written"):
        shutil.copy(CAT, other / name)
    with running(mount.where / "run"), (mount.where / "written").open("ab"):
        mount.kill()
        mount.server()
        assert errno_of(reopen, other / "run") == errno.ETXTBSY
        assert errno_of(run, other / "written") == errno.ETXTBSY
    reopen(other / "run")
    run(other / "written")

"""The quickstart of the README, run by a user without root or sudo."""

import shlex

import pytest

from tests.guest import image, manual
from tests.guest.machine import Guest

pytestmark = pytest.mark.slow


def test_an_ordinary_user_runs_the_quickstart_and_removes_it(tmp_path):
    image.build_workstation(tmp_path)
    with Guest(tmp_path) as guest:

        def run(command):
            script = f"set -e; cd dfs; export DFS_DEMO_SMALL=1; {command}"
            return guest.run(f"runuser --login {image.USER} -c {shlex.quote(script)}")

        assert "files are on the mount and match" in run(manual.QUICKSTART.text())
        assert "user_id=1000" in guest.run("findmnt --types fuse.dfs")

        # The script also replaces a mount whose process has died.
        kill = "kill -9 $(cat .demo/run/mount.pid); sleep 1"
        assert "files are on the mount and match" in run(f"{kill}; {manual.QUICKSTART.text()}")

        run(manual.QUICKSTART_DOWN.text())
        run("test ! -e .demo/cluster.json")
        assert "fuse.dfs" not in guest.run("cat /proc/mounts")
        guest.wait_for(f"! pgrep -a -u {image.USER} -f dfs")

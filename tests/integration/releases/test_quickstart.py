"""The quickstart after interruptions, and on machines without the right to mount or a compiler."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.plugins.needs import require

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
DFS = f"{sys.prefix}/bin/dfs"
WITHOUT_THE_RIGHT = ("setpriv", "--bounding-set", "-sys_admin")
INSTALLED = "setup() { :; }"


class Quickstart:
    """A copy of the script that uses this environment. `enter` is a prefix for its commands."""

    def __init__(self, directory, enter=()):
        self.demo = directory / "a demo & more"
        self._deploy = directory / "deploy"
        self._deploy.mkdir()
        self._script = shutil.copy(DEPLOY / "quickstart.sh", self._deploy)
        self._enter = enter

    def call(self, *command):
        return subprocess.run(
            [*self._enter, *command],
            env=os.environ | {"DFS_DEMO_SMALL": "1", "DFS_DEMO_DIR": str(self.demo)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,  # so that `kill 0` reaches only the script and its commands
        )

    def run(self, action="up", *, overrides=INSTALLED, within=(), status=0):
        """Run the script with some shell functions replaced, and return its output."""
        library = f". '{DEPLOY}/lib.sh'; VENV='{sys.prefix}'\n{overrides}\n"
        (self._deploy / "lib.sh").write_text(library)
        done = self.call(*within, self._script, action)
        assert done.returncode == status, done.stdout
        return done.stdout

    def interrupt(self, action, program, pattern, last_act="real"):
        """Kill the script at the first call of a program whose arguments match a shell pattern.

        The shell code `last_act` runs in place of that call, which it can make with `real`.
        """
        overrides = f"""{INSTALLED}
            function {program} {{
                local arguments=("$@")
                real() {{ command {program} "${{arguments[@]}}"; }}
                [[ $* == {pattern} ]] || {{ real; return; }}
                {last_act}
                kill -KILL 0
            }}
        """
        self.run(action, overrides=overrides, status=-signal.SIGKILL)


@pytest.fixture
def quickstart(tmp_path):
    """It has its own network, because it prefers ports that other tests expect to be free."""
    require("ip", "CAP_SYS_ADMIN", "CAP_NET_ADMIN")
    command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo ready && exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n"
        made = Quickstart(tmp_path, ("nsenter", f"--net=/proc/{holder.pid}/ns/net"))
        yield made
        made.run("down")
    assert {path.name for path in made.demo.glob("*")} <= {"log"}


@pytest.mark.full
@pytest.mark.mount
def test_without_the_right_to_mount_a_file_is_copied_and_all_advice_agrees(quickstart, tmp_path):
    def dfs(*words):
        return quickstart.call(*WITHOUT_THE_RIGHT, DFS, "--cluster", quickstart.demo, *words).stdout

    output = quickstart.run(within=WITHOUT_THE_RIGHT)
    assert "the downloaded four-mib matches the original" in output
    assert "left out the mount" in output

    (check,) = (c for c in json.loads(dfs("doctor", "--json"))["local"] if c["name"] == "fuse")
    assert check["severity"] == "WARNING"
    (tmp_path / "mnt").mkdir()
    refusal = dfs("mount", "demo", tmp_path / "mnt")
    for advice in (output, check["summary"] + check["remedy"], refusal):
        assert "this process lacks the capability CAP_SYS_ADMIN" in advice
        assert "--cap-add SYS_ADMIN" in advice


@pytest.mark.full
@pytest.mark.mount
def test_each_run_gets_past_the_step_at_which_the_last_one_was_killed(quickstart):
    def until(file):
        return f'real & until [ -s "$DEMO/{file}" ] || ! kill -0 $!; do sleep 0.01; done'

    quickstart.interrupt("up", DFS, "cluster?init*", 'real; rm "$DFS_CLUSTER"')
    quickstart.interrupt("up", DFS, "cluster?up*", until("run/node1-metadata.pid"))
    quickstart.interrupt("up", DFS, "mount*", until("run/mount.mountpoint"))
    quickstart.interrupt("up", "tar", "*-xf*", "head -c 30000 | real || true")
    quickstart.interrupt("up", "head", "*urandom", "echo short")
    quickstart.interrupt("up", DFS, "put*")
    quickstart.interrupt("up", DFS, "get*")
    assert "the downloaded four-mib matches the original" in quickstart.run()
    assert (quickstart.demo / "mnt/four-mib").stat().st_size == 4 << 20

    quickstart.interrupt("down", "rm", "*/node2")
    assert "the downloaded four-mib matches" in quickstart.run(within=WITHOUT_THE_RIGHT)
    quickstart.interrupt("up", "tar", "*-xf*", "head -c 30000 | real || true")
    output = quickstart.run()
    assert "files are on the mount and match the originals" in output
    assert "left out" not in output
    quickstart.interrupt("down", "rm", "*/node3", 'real; command rm "$DEMO/map"')


@pytest.mark.parametrize("name", ["node1", "other/chunks/MARKER", "log/mount-nas.log", ".map.bak"])
def test_a_repeated_run_keeps_files_that_are_in_the_way(tmp_path, name):
    quickstart = Quickstart(tmp_path)
    (quickstart.demo / name).mkdir(parents=True)
    before = sorted(quickstart.demo.rglob("*"))
    for _ in range(2):
        assert f"{name} exists already" in quickstart.run(status=1)
    quickstart.run("down")
    assert sorted(quickstart.demo.rglob("*")) == before


def test_the_quickstart_asks_for_neither_a_compiler_nor_pyfuse3(tmp_path):
    overrides = """
        missing_for_pyfuse3() { echo gcc; }
        install_packages() { echo "$extras" "$@"; exit; }
    """
    extras, *packages = Quickstart(tmp_path).run(overrides=overrides).split()
    assert extras == "s3,dashboard"
    assert set(packages) <= {"python3-venv", "fuse3"}

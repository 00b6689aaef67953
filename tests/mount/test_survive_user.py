"""An ordinary user runs a cluster and a mount from the command line."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.mount.fuse_device import OPEN_DEVICE
from tests.support.clusters.localcluster import free_ports

pytestmark = [
    pytest.mark.mount,
    pytest.mark.kernel_transport("always speaks the protocol itself"),
    pytest.mark.full,
]

USER = 1  # `daemon` exists on every Debian machine; fusermount3 needs a user with a name
AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
SESSION = """
cd; dfs() { "$PYTHON" -m dfs.cli.main "$@"; }
serves() { pgrep -x -u "$(id -u)" dfs-serves; }
exec 2>&1
dfs cluster init --dir c --nodes 3 --base-port "$PORT" >log; dfs cluster up --dir c >>log
trap 'dfs cluster down --dir c >>log' EXIT
dfs volume create photos >>log
mkdir photos; dfs mount --survive photos photos >>log
exec 7<>photos/open
for word in one two three; do
    echo $word >&7
    kill -9 "$(serves)"
done
dfs mount --upgrade photos photos >>log
cat photos/open; ls -l photos | wc -l
kill -9 "$(serves)"
exec 7>&-
dfs umount photos
ls photos; dfs cat photos:/open
dfs mount --survive photos photos >>log
kill -9 "$(cat c/run/mount-photos.pid)"
until ! ls photos >/dev/null 2>&1; do sleep 0.1; done
dfs umount photos
rmdir photos
"""


def test_the_mount_of_an_ordinary_user_survives_a_kill():
    with tempfile.TemporaryDirectory(dir="/var/tmp") as home:
        os.chown(home, USER, USER)
        env = {**os.environ, "HOME": home, "DFS_CLUSTER": f"{home}/c/cluster.json"}
        env |= {
            "PYTHON": sys.executable,
            "PORT": str(free_ports(6)),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        env["PYTHONPATH"] = str(Path(__file__).parents[2])
        tries = [*AS_USER, sys.executable, "-c", "import dfs.cli.main"]
        if subprocess.run(tries, cwd=home, env=env, capture_output=True, check=False).returncode:
            pytest.skip("other users may not read the interpreter or the checkout")
        command = ["unshare", "--mount", "sh", "-ec", OPEN_DEVICE, "sh", *AS_USER]
        done = subprocess.run(
            [*command, "bash", "-ec", SESSION],
            env=env,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        result = (done.returncode, done.stdout)
        assert result == (0, "one\ntwo\nthree\n2\none\ntwo\nthree\n"), Path(home, "log").read_text()

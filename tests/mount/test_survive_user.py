"""A user of the machine with a cluster and a mount of his own, as he would type it."""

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

USER = 1  # daemon, who has a name on every Debian machine: fusermount3 asks for it
AS_HIM = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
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


def test_a_user_has_his_own_mount_that_survives():
    with tempfile.TemporaryDirectory(dir="/var/tmp") as home:
        os.chown(home, USER, USER)
        env = {**os.environ, "HOME": home, "DFS_CLUSTER": f"{home}/c/cluster.json"}
        env |= {
            "PYTHON": sys.executable,
            "PORT": str(free_ports(6)),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        env["PYTHONPATH"] = str(Path(__file__).parents[2])
        tries = [*AS_HIM, sys.executable, "-c", "import dfs.cli.main"]
        if subprocess.run(tries, cwd=home, env=env, capture_output=True, check=False).returncode:
            pytest.skip("other users may not read the interpreter or the checkout")
        command = ["unshare", "--mount", "sh", "-ec", OPEN_DEVICE, "sh", *AS_HIM]
        done = subprocess.run(
            [*command, "bash", "-ec", SESSION],
            env=env,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        said = (done.returncode, done.stdout)
        assert said == (0, "one\ntwo\nthree\n2\none\ntwo\nthree\n"), Path(home, "log").read_text()

"""`mount_obstacle` agrees with a real mount, in processes that lack one right each."""

import subprocess
import sys

import pytest

from tests.mount.fuse_device import OPEN_DEVICE

pytestmark = [pytest.mark.mount, pytest.mark.needs("CAP_MKNOD")]
ROOT, USER = 0, 65534
# It changes its user after the imports, because that user may be unable to read the checkout.
PROGRAM = """
import array, os, sys
from dfs.errors import ConfigError
from dfs.fuse.kernel.mounting import mount
from dfs.system.vfs.fuse_support import mount_obstacle

user = int(sys.argv[1])
os.environ["TMPDIR"] = "/mnt/tmp"
os.mkdir("/mnt/tmp")
os.chown("/mnt/tmp", user, user)
os.setuid(user)
print(mount_obstacle())
assert not os.listdir("/mnt/tmp")
try:
    mount("/mnt/tmp", ["subtype=test"])
    print("mounted")
except ConfigError:
    print("refused")
"""
NO_DEVICE = "mount -t tmpfs none /dev; mknod /dev/null c 1 3;"
NO_CAPABILITY = "setpriv --bounding-set -sys_admin"
NO_SETUID = "install -m 755 $(command -v fusermount3) /mnt; PATH=/mnt"


def probe_and_mount(user, prefix):
    """Return the obstacle and the result of a mount, in a mount namespace with its own device."""
    command = ["unshare", "--mount", "sh", "-ec", OPEN_DEVICE, "sh"]
    command += ["sh", "-ec", f'{prefix} "$@"', "sh", sys.executable, "-c", PROGRAM, str(user)]
    return subprocess.check_output(command, text=True).splitlines()


@pytest.mark.parametrize("user", [ROOT, USER])
def test_a_process_that_can_mount_has_no_obstacle(user):
    assert probe_and_mount(user, "") == ["None", "mounted"]


@pytest.mark.parametrize(
    ("user", "prefix", "cause"),
    [
        (ROOT, NO_DEVICE, "/dev/fuse does not exist"),
        (ROOT, "mount -o remount,bind,nodev /dev/fuse;", "cannot open /dev/fuse"),
        (USER, "chmod 600 /mnt/fuse;", "cannot open /dev/fuse"),
        (USER, "PATH=/mnt", "fusermount3 is not installed"),
        (ROOT, NO_CAPABILITY, "lacks the capability CAP_SYS_ADMIN"),
        (USER, NO_CAPABILITY, "lacks the capability CAP_SYS_ADMIN"),
        (USER, "setpriv --no-new-privs", "no-new-privileges is set"),
        (USER, NO_SETUID, "does not run setuid root"),
        # Like a security policy, this refuses a process that appears to have everything.
        (ROOT, "mount --bind /dev/null /dev/fuse;", "refused a trial mount (fusermount3: "),
    ],
)
def test_the_obstacle_names_what_is_missing(user, prefix, cause):
    obstacle, result = probe_and_mount(user, prefix)
    assert cause in obstacle
    assert result == "refused"

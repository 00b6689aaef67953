"""A mount namespace whose /sbin has links to all that is in the real one, and the dfs helpers."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.hosts.namespaces import forgets

LAUNCHERS = Path(__file__).resolve().parents[2] / "dfs/launchers"
SBIN = Path("/sbin").resolve()


class Machine:
    """Runs programs where mount(8) finds `mount.dfs`, with an fstab of its own."""

    def __init__(self, base, env):
        self.fstab = base / "fstab"
        self.env = {**env, "LIBMOUNT_FSTAB": str(self.fstab)}
        del self.env["DFS_CLUSTER"]
        sbin, real = base / "sbin", base / "real"
        sbin.mkdir()
        real.mkdir()
        for name in os.listdir(SBIN):
            (sbin / name).symlink_to(real / name)
        for name in ("mount.dfs", "umount.fuse.dfs", "umount.fuseblk.dfs"):
            script = (LAUNCHERS / name).read_text().replace("#!python", f"#!{sys.executable}")
            (sbin / name).unlink(missing_ok=True)
            (sbin / name).write_text(script)
            (sbin / name).chmod(0o755)
        self._holder = subprocess.Popen(
            ["unshare", "--mount", "--propagation", "private", "sh", "-ec",
             f"{forgets()}mount --bind {SBIN} {real}; mount --bind {sbin} {SBIN}; echo; exec cat"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip
        assert self._holder.stdout.readline() == b"\n"

    def run(self, *command, status=0):
        """Run a command that must exit with this status. Returns both output streams."""
        enter = ["nsenter", f"--target={self._holder.pid}", "--mount", "--"]
        done = subprocess.run(
            [*enter, *map(str, command)],
            env=self.env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=90,
            check=False,
        )
        assert done.returncode == status, (command, done)
        return done.stdout.strip()

    def close(self):
        self._holder.communicate()

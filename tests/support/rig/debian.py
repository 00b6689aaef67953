"""A fresh Debian system on a machine of the rig, for tests of the installation.

A system has its own files, users and process IDs, around a root in memory. /etc and /var are its own,
/usr is that of the host and cannot be written, and /opt/dfs/.venv is the environment of the tests.
In place of systemd, `systemctl` runs what units say: user, environment, `Type=notify`. It restarts
nothing, and there is no sandbox.
"""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.rig.machines import Rig

REPO = Path(__file__).resolve().parents[3]
_ROOT = """
set -e
R=$1; name=$2; shift 2
mount -t tmpfs -o mode=755 dfs $R
cd $R
mkdir -p usr proc dev sys etc/systemd/system tmp opt/dfs run var/lib var/log mnt root sbin
for dir in bin lib lib32 lib64 libx32; do
    if [ -L /$dir ]; then cp -a /$dir .; elif [ -d /$dir ]; then mkdir $dir; mount --rbind /$dir $dir; fi
done
ln -s /usr/sbin/* sbin/  # where links to programs of ours are made
mount --rbind /usr usr; mount -o remount,bind,ro usr
mount --rbind /dev dev; mount --rbind /sys sys
mount -t proc proc proc
for file in nsswitch.conf ld.so.cache fuse.conf login.defs pam.d pam.conf security; do
    if [ -e /etc/$file ]; then cp -r /etc/$file etc/; fi
done
for file in passwd group shadow gshadow; do grep ^root: /etc/$file > etc/$file || true; done
grep ^nogroup: /etc/group >> etc/group || true
echo "127.0.0.1 localhost" > etc/hosts; echo $name > etc/hostname
ln -s /proc/mounts etc/mtab
chmod 1777 tmp
for place in "$@"; do mkdir -p .$place; mount --rbind $place .$place; done
ln -s {prefix} opt/dfs/.venv
mkdir -p run/test
cp {repo}/tests/support/hosts/minisystemd.py run/test/systemctl
printf '#!/bin/sh\\nexec /opt/dfs/.venv/bin/python -P -m dfs.cli.main "$@"\\n' > run/test/dfs
chmod 755 run/test/*
mkdir old
pivot_root . old
umount -l old
echo ready
exec cat > /dev/null
"""


class Debian:
    """The system of one machine. `sh` runs shell commands on it as root."""

    def __init__(self, base, machine):
        self._machine = machine
        self.name = machine.name
        root = base / self.name
        root.mkdir()
        places = sorted({str(REPO), sys.prefix, sys.base_prefix})
        script = _ROOT.format(prefix=sys.prefix, repo=REPO)
        self._init = subprocess.Popen(
            [*machine.prefix, "unshare", "--mount", "--pid", "--uts", "--fork", "--kill-child",
             "--propagation", "private", "sh", "-c", script, "sh", root, self.name,
             *(place for place in places if not place.startswith("/usr"))],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        assert self._init.stdout.readline() == b"ready\n", "these tests need root"
        children = Path(f"/proc/{self._init.pid}/task/{self._init.pid}/children").read_text()
        self._pid = int(children.split()[0])

    @property
    def address(self):
        return self._machine.address

    def sh(self, script, *, check=True, timeout=120):
        """Run a shell script, and return its output."""
        done = subprocess.run(
            self._command(script),
            env=self.environment(),
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
            stdin=subprocess.DEVNULL,
        )
        if check and done.returncode:
            raise AssertionError(
                f"{self.name}# {script}\n{done.returncode}\n{done.stdout}{done.stderr}\n{self.journal()}"
            )
        return done.stdout if check else done

    def begin(self, script):
        """Start a shell script whose output is read while it runs. Returns the process."""
        return subprocess.Popen(
            self._command(script), env=self.environment(), text=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def _command(self, script):
        return ["nsenter", "--target", str(self._pid), "--all", "--", "/bin/sh", "-ec", script]

    @staticmethod
    def environment():
        ours = {"PYTHONPATH": str(REPO), "PYTHONDONTWRITEBYTECODE": "1", "NO_COLOR": "1"}
        if sys.pycache_prefix:  # reuse the tests' bytecode
            ours["PYTHONPYCACHEPREFIX"] = sys.pycache_prefix
        return {"PATH": "/run/test:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", **ours}

    def journal(self, lines=12):
        """The latest log lines of the daemons and mounts."""
        found = self.sh(f"cd /run/test && tail -n {lines} *.log", check=False)
        return found.stdout

    def change_address(self, address):
        """Change the machine's address, as a new DHCP lease would."""
        self._machine.network.change_address(self.name, address)

    def destroy(self):
        """Kill the system's first process, and with it all others."""
        if self._init.poll() is None:
            os.kill(self._pid, signal.SIGKILL)
        self._init.stdin.close()
        self._init.stdout.close()
        self._init.wait(20)


@contextlib.contextmanager
def debian_machines(base, names):
    """Name -> `Debian`, for the machines of a new rig."""
    with Rig(base, names) as rig, contextlib.ExitStack() as stack:
        systems = {}
        for name in names:
            systems[name] = Debian(base, rig[name])
            stack.callback(systems[name].destroy)
        yield systems

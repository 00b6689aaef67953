"""A root shell in which a page of the manual is replayed.

The shell has its own mount, PID and network namespaces, an empty `/mnt` and an empty working
directory, which appears as `/root` in output.  A page can therefore use the default ports and real
paths, and closing the shell ends every process and mount that the page left behind.
"""

import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from manual.pages import ROOT

from tests.support.hosts.namespaces import forgets
from tests.support.plugins.needs import require

UNSHARE = ["unshare", "--mount", "--pid", "--net", "--fork", "--mount-proc", "--kill-child"]


class Shell:
    def __enter__(self):
        require("CAP_SYS_ADMIN", "CAP_NET_ADMIN")
        self._directory = tempfile.TemporaryDirectory(prefix="dfs-manual-")
        self._base = Path(self._directory.name)
        self._base.chmod(0o755)  # some pages act as another user
        home = self._base / "home"
        home.mkdir()
        env = {name: value for name, value in os.environ.items() if name != "DFS_CLUSTER"}
        programs = Path(sys.executable).parent
        env |= {"PATH": f"{programs}:{env['PATH']}", "HOME": str(home)}
        self._bash = subprocess.Popen(
            [*UNSHARE, "bash"],
            cwd=ROOT,
            env=env | {"NO_COLOR": "1", "TZ": "UTC"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        prepare = ["ip link set lo up", "mount -t tmpfs tmpfs /mnt"]
        if ROOT.is_relative_to("/mnt"):  # the new /mnt must not hide the checkout
            root = shlex.quote(str(ROOT))
            prepare += [f"mkdir -p {root}", f"mount --no-canonicalize --rbind . {root}"]
        status, output = self.run(forgets() + " && ".join([*prepare, "cd"]))
        assert status == 0, output
        return self

    def __exit__(self, *_):
        self._bash.kill()
        self._bash.communicate()
        self._directory.cleanup()

    def run(self, command):
        """Run a command; returns its exit status and what it wrote to stdout and stderr."""
        script, output = self._base / "command", self._base / "output"
        script.write_text(command + "\n")
        output.unlink(missing_ok=True)  # a background job may still write to the previous file
        self._bash.stdin.write(f". {script} </dev/null >{output} 2>&1; echo $?\n")
        self._bash.stdin.flush()
        status = self._bash.stdout.readline()
        assert status, f"the shell ended during: {command}"
        text = output.read_text(errors="replace")
        return int(status), text.replace(str(self._base / "home"), "/root")

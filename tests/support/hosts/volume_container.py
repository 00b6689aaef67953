"""A stand-in for a container that has a volume."""

import subprocess

from tests.support.hosts.namespaces import forgets


class Container:
    """A mount namespace that has a volume, and receives whatever is mounted on top of it."""

    def __init__(self, source, inside, setup=":"):
        """Its program first runs the shell command `setup`, in which `$volume` is the path."""
        inside.mkdir()
        script = f"mount --bind {source} {inside}; {forgets(inside)} volume={inside}; {setup}"
        self._process = subprocess.Popen(
            ["unshare", "--mount", "--propagation", "slave", "sh", "-ec", f"{script}; echo; exec cat"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip
        assert self._process.stdout.readline() == b"\n"
        self.pid = self._process.pid
        self._file = f"/proc/{self.pid}/root{inside}/file"

    def write(self):
        """Return the error of a write, or ""."""
        try:
            with open(self._file, "w") as file:
                file.write("text")
        except OSError as e:
            return e.strerror
        return ""

    def stop(self):
        if self._process.returncode is None:
            self._process.communicate(timeout=30)

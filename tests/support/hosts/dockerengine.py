"""A private Docker engine without a network, whose files are all in one directory.

Where the engine's packages are missing or it cannot start, `Engine.start` says why.
"""

import contextlib
import io
import json
import os
import shutil
import subprocess
import tarfile
import time
from pathlib import Path

PLUGINS = Path("/run/docker/plugins")  # where engines look for sockets of plugins


class Engine:
    """`dockerd`, and `docker` that talks to it and to no other."""

    def __init__(self, base, enter=()):
        """`enter` is a command prefix that puts the daemons into other namespaces."""
        self.enter = enter
        self.base = Path(base)
        self.socket = self.base / "docker.sock"
        self.process = self.containerd = None

    @staticmethod
    def missing():
        """The programs that are not installed."""
        return [
            name for name in ("dockerd", "containerd", "runc", "docker") if not shutil.which(name)
        ]

    def start(self):
        """Return once it answers; raises `AssertionError` with its log if it ends instead."""
        if self.containerd is None:
            self.containerd = self._run(*self._containerd())
        config = {
            "bridge": "none",
            "iptables": False,
            "ip6tables": False,
            "containerd": f"{self.base}/containerd.sock",
            "data-root": f"{self.base}/data",
            "exec-root": f"{self.base}/exec",
            "pidfile": f"{self.base}/docker.pid",
            "hosts": [f"unix://{self.socket}"],
        }
        (self.base / "daemon.json").write_text(json.dumps(config))
        self.process = self._run("dockerd", "--config-file", self.base / "daemon.json")
        end = time.monotonic() + 90
        while self.docker("version", check=False).returncode:
            assert self.process.poll() is None, self.log.read_text()[-3000:]
            assert time.monotonic() < end, self.log.read_text()[-3000:]
            time.sleep(0.2)
        return self

    def _containerd(self):
        """The command line of containerd. As in Debian, it is a separate process that survives the
        engine.
        """
        config = self.base / "containerd.toml"
        config.write_text('version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n')
        where = [f"--root={self.base}/containers", f"--state={self.base}/exec/containerd"]
        return [
            "containerd",
            f"--config={config}",
            f"--address={self.base}/containerd.sock",
            *where,
        ]

    def _run(self, *command):
        with self.log.open("ab") as log:
            return subprocess.Popen(
                [*self.enter, *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def log(self):
        return self.base / "docker.log"

    def docker(self, *args, check=True, timeout=150, **kw):
        """Run `docker ...`; returns the CompletedProcess (text)."""
        done = subprocess.run(
            ["docker", "-H", f"unix://{self.socket}", *map(str, args)],
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
            env={"PATH": os.environ["PATH"], "HOME": str(self.base)},
            **kw,
        )
        if check and done.returncode:
            raise AssertionError(f"docker {args}: {done.returncode}\n{done.stdout}{done.stderr}")
        return done

    def make_image(self):
        """An image `ours` without files: `run` gives it this machine's /usr to read."""
        tree = io.BytesIO()
        with tarfile.open(fileobj=tree, mode="w") as tar:
            for name in ("bin", "lib", "lib64", "sbin"):
                link = tarfile.TarInfo(name)
                link.type, link.linkname = tarfile.SYMTYPE, f"usr/{name}"
                tar.addfile(link)
            tmp = tarfile.TarInfo("tmp")  # a tmpfs takes the mode of its mount point
            tmp.type, tmp.mode = tarfile.DIRTYPE, 0o1777
            tar.addfile(tmp)
        file = self.base / "image.tar"
        file.write_bytes(tree.getvalue())
        self.docker("import", file, "ours")

    def run(self, *args, check=True):
        """`docker run` with a command of this machine."""
        return self.docker("run", "--network=none", "-v/usr:/usr:ro", *args, check=check)

    def kill(self):
        """Kill the engine with SIGKILL. Containers keep running under their shims."""
        self.process.kill()
        self.process.wait()

    def stop(self):
        """Stop the engine and its containers."""
        self.process.terminate()
        self.process.wait(180)

    def close(self):
        """Stop the engine and clean up after it."""
        if self.process is None:
            return
        if self.process.poll() is not None:
            with contextlib.suppress(AssertionError):
                self.start()
        with contextlib.suppress(Exception):
            for container in self.docker("ps", "-aq").stdout.split():
                self.docker("rm", "-f", container)
        with contextlib.suppress(Exception):
            self.stop()
        self.containerd.terminate()
        self.containerd.wait(60)
        for line in Path("/proc/self/mountinfo").read_text().splitlines()[::-1]:
            if line.split()[4].startswith(f"{self.base}/"):
                subprocess.run(["umount", "-l", line.split()[4]], check=False)

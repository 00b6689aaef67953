#!/usr/bin/env python3
"""Programs that use an idle mount are killed, thousands of them; the mount must not notice.

    .venv/bin/python tests/bench/kills.py --kills 10000

The kernel takes back the request of a killed program if the mount has not read it.  A mount that was
about to read it stands still if it waits for the next one (`fuse/pyfuse/alarm.py`), and since nothing else
uses it, for as long as that takes.  Each program here looks for names that are not there, or makes
directories and says so of each; it is killed at a random moment, and then the mount is watched.

With `--mount` it uses one that is there, and only says what was made (`tests/mount/test_kills.py`).

One JSON line: how often a read found nothing and the longest that one took, directories that were
acknowledged and are missing on a new mount, and how long `dfs umount` took.  Exit status 1: a read
took longer than 0.2 s, something is missing, or the unmount failed.
"""

import argparse
import contextlib
import json
import os
import random
import select
import signal
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from tests.support.clusters.localcluster import LocalCluster, end_in_order, mount_process

VOLUME = "kills"
FREEZE = 0.2  # seconds
REPLY_TIMEOUT = 30.0  # seconds allowed for a reply
MAKERS = 0.2  # of the programs, a share that makes directories


class Watch:
    """The mount's process: whether it hangs in a read of the device, and how long."""

    def __init__(self, pid):
        self.process = Path(f"/proc/{pid}")
        self.hung = []  # seconds

    def reading(self):
        """A number that stays the same during one blocked read of the device; None outside."""
        call = (self.process / "syscall").read_text().split()
        if call[0] != "0" or self.device(int(call[1], 16)) != "/dev/fuse":
            return None
        status = (self.process / "status").read_text()
        return int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])

    def device(self, fd):
        try:
            return os.readlink(self.process / "fd" / str(fd))
        except OSError:
            return ""

    def look(self, timeout=10.0):
        """Record how long the current blocked read lasts. Raises if it does not end."""
        began = time.monotonic()
        first = self.reading()
        if first is None:
            return
        last = began
        while self.reading() == first:
            last = time.monotonic()
            if last - began > timeout:
                raise AssertionError(f"the mount has hung in a read for {timeout:g} s")
        self.hung.append(last - began)


def program(mount, directory, progress_fd):
    """Use the mount until killed. Report each new directory's number, or only that the program
    runs.
    """
    n = 0
    absent = f"{mount}/absent"
    while True:
        n += 1
        if directory is not None:
            os.mkdir(f"{directory}/{n}")
        else:
            with contextlib.suppress(FileNotFoundError):
                os.stat(absent)
        if directory is not None or n == 1:
            os.write(progress_fd, n.to_bytes(4, "big"))


def kill_one(mount, name, chance):
    """Start a program and kill it while it works. Returns the number of directories that it made."""
    directory = None
    if chance.random() < MAKERS:
        directory = mount / name
        directory.mkdir()
    out, into = os.pipe()
    pid = os.fork()
    if not pid:
        os.close(out)
        try:
            program(mount, directory, into)
        finally:
            os._exit(1)
    os.close(into)
    with os.fdopen(out, "rb") as progress:
        if not select.select([progress], [], [], REPLY_TIMEOUT)[0]:
            raise AssertionError(f"the mount has not answered for {REPLY_TIMEOUT:g} s")
        first = progress.read(4)
        time.sleep(chance.random() * 0.003)
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        made = int.from_bytes((first + progress.read())[-4:], "big")
    return made if directory else None


def missing(mount, made):
    """Directories that were acknowledged and are not there."""
    gone = []
    for name, number in made.items():
        there = set(os.listdir(mount / name)) if (mount / name).is_dir() else set()
        gone += [f"{name}/{n}" for n in range(1, number + 1) if str(n) not in there]
    return gone


def kill(mount, kills, seed, pause, look):
    """Kill programs, with a `look` after each. Returns the number of directories that each made."""
    chance, made = random.Random(seed), {}
    for n in range(kills):
        number = kill_one(mount, f"w{n}", chance)
        if number is not None:
            made[f"w{n}"] = number
        time.sleep(pause)
        look()
    return made


def run(cluster, kills, seed, pause):
    """Kill, unmount, compare; returns the figures."""
    mount = cluster.mount(VOLUME, cluster.dir.parent / "m")
    watch = Watch(mount_process(int((cluster.dir / "run" / f"mount-{VOLUME}.pid").read_text())))
    began = time.monotonic()
    made = kill(mount, kills, seed, pause, watch.look)
    took = time.monotonic() - began
    began = time.monotonic()
    cluster.umount(mount)
    unmounted = time.monotonic() - began
    gone = missing(cluster.mount(VOLUME, mount), made)
    return {
        "kills": kills,
        "seconds": round(took, 1),
        "reads_that_found_nothing": len(watch.hung),
        "longest_ms": round(1000 * max(watch.hung, default=0), 1),
        "made": sum(made.values()),
        "missing": len(gone),
        "umount_s": round(unmounted, 2),
    }


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--pause", type=float, default=0.005, help="s after a kill (0.005)")
    parser.add_argument("--mount", type=Path, help="use this one, and make no cluster")
    arguments = parser.parse_args()
    if arguments.mount:
        options = arguments.kills, arguments.seed, arguments.pause
        print(json.dumps(kill(arguments.mount, *options, lambda: None)))
        return 0
    with tempfile.TemporaryDirectory(prefix="dfs-kills-") as base:
        cluster = LocalCluster(base)
        try:
            cluster.init().up()
            cluster.dfs("volume", "create", VOLUME)
            found = run(cluster, arguments.kills, arguments.seed, arguments.pause)
        finally:
            cluster.destroy()
    print(json.dumps(found))
    return int(found["missing"] > 0 or found["longest_ms"] > 1000 * FREEZE)


if __name__ == "__main__":
    end_in_order()
    sys.exit(main())

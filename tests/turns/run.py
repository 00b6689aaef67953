"""Programs take turns on three mounts without pauses. They must see what they see on ext4.

    PYTHONPATH=tests:. python -m tests.turns.run --seed 1 --seconds 1200 [--release CHECKOUT]

A seed is one round in a new directory. The round runs on ext4 first, so that nothing separates its
steps on the mounts. These begin with leases, and with the names in their kernels' caches. In every
third round, all mounts share the directories instead, and so work under oplocks.
"""

import argparse
import contextlib
import errno
import itertools
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from tests.support.clusters.localcluster import LocalCluster, end_in_order
from tests.support.clusters.meteredmount import MeteredMount, try_to_share
from tests.turns.programs import CHANGES, READS, tool, tree

WORK_DIRS = ("top/a", "top/b", "top/deep/c")  # where each mount does most of its work
NAMES = ("f", "g", "log", "d", "d/f", "d/g", "d/d", "d/d/f", "link", "link/f")
OPTIONS = (["--xattrs"], ["--xattrs"], ["--xattrs", "--no-survive"])
SHARE_EVERY = 10  # steps; many programs end shared leases, so the mounts earn them again


def move_to_local_disk(path, *_):
    with tempfile.TemporaryDirectory() as local:
        return tool("mv", path, local).returncode, tree(local)


PROGRAMS = READS | CHANGES | {"mv to a local disk": move_to_local_disk}


class Step(NamedTuple):
    mount: int
    program: str
    path: str
    other: str
    number: int

    def run(self, top):
        try:
            return PROGRAMS[self.program](top / self.path, top / self.other, self.number)
        except OSError as e:
            return errno.errorcode[e.errno]


def populate(top):
    for work_dir in WORK_DIRS:
        (top / work_dir / "d").mkdir(parents=True)
        for name in ("f", "log", "d/f"):
            (top / work_dir / name).write_text(name)
        (top / work_dir / "link").symlink_to("d")


def plan(rng, top, turns):
    """Yield steps, each of which the caller runs in `top` before it takes the next."""
    changes = [name for name in PROGRAMS if name not in READS]
    for turn in range(turns):
        owner = rng.randrange(3)
        # Early turns respect the borders of the leases, and later ones end them.
        daring = rng.random() < turn / turns
        writer = rng.randrange(3) if daring else owner
        follower = rng.choice([n for n in range(3) if n != writer])
        path = f"{WORK_DIRS[owner]}/{rng.choice(NAMES)}"
        other = f"{rng.choice(WORK_DIRS) if daring else WORK_DIRS[owner]}/{rng.choice(NAMES)}"
        changed, change = path, rng.choice(changes)
        if daring and rng.random() < 0.2:  # a directory above the lease
            changed, change = WORK_DIRS[owner], rng.choice(["chmod parent", "archive directory"])
        steps = [(follower, rng.choice([*READS]), path), (writer, change, changed)]
        steps.append((follower, rng.choice(changes if daring else [*READS]), path))
        steps.append((rng.randrange(3), rng.choice([*READS]), rng.choice([path, other])))
        if not (top / WORK_DIRS[owner] / "d").exists():
            steps.insert(0, (owner, "mkdir", f"{WORK_DIRS[owner]}/d"))
        if not (top / path).exists() and not path.endswith("d"):
            steps.insert(0, (owner, "write", path))
        for mount, program, at in steps:
            inside = Path(os.path.realpath((top / other).parent))
            if program == "cp -a" and inside.is_relative_to(os.path.realpath(top / at)):
                continue  # What a copy into itself leaves behind depends on the order of listings.
            yield Step(mount, program, at, other, rng.randrange(10**6))


class Turns:
    """Three mounts of a volume, and a directory on ext4."""

    def __init__(self, mounts, reference):
        self.mounts, self.reference = mounts, reference
        self.steps = self.leases = 0  # in all rounds; the leases are counted as a round begins
        self.oplocks = 0  # that the steps themselves were granted

    def earn_leases(self, rng, name):
        roles = rng.choice(["www", "www", "wwr", "rww", "rrr", "w--", "--w", "wr-"])
        for attempt in range(60):
            for mount, work_dir, role in zip(self.mounts, WORK_DIRS, roles, strict=True):
                if role == "w":
                    (mount / name / work_dir / "probe").mkdir()
                    (mount / name / work_dir / "probe").rmdir()
                if role != "-":
                    (mount / name / work_dir / "f").read_bytes()
            if attempt % 10 == 9:
                held = sum(
                    m.metric("subtree_leases") + m.metric("delegated") > 0 for m in self.mounts
                )
                if held >= 3 - roles.count("-"):
                    break
                time.sleep(0.3)  # A directory that has just been changed is not leased to others.
        self.leases += held

    def count_oplocks(self):
        return sum(mount.metric("oplocks_total") for mount in self.mounts)

    def share_directories(self, name, steps):
        """Try to get shared leases where these steps work."""
        before = self.count_oplocks()
        for directory in sorted({Path(name, step.path).parent for step in steps}):
            if os.path.isdir(self.mounts[0] / directory):
                try_to_share(self.mounts, directory)
        self.oplocks -= self.count_oplocks() - before

    def round(self, seed, turns=40, *, shared=False):
        """Return the first difference from ext4 with the steps before it, or None."""
        rng, name = random.Random(seed), f"round{seed}"
        populate(self.reference / name)
        steps = plan(rng, self.reference / name, turns)
        script = [(step, step.run(self.reference / name)) for step in steps]
        final = tree(self.reference / name)
        script += [(Step(n, "walk parent", "top", "", 0), final) for n in range(3)]
        populate(rng.choice(self.mounts) / name)
        if shared:
            self.oplocks -= self.count_oplocks()
        else:
            self.earn_leases(rng, name)
        without_oplocks = shared
        for n, (step, expected) in enumerate(script):
            if shared and n % SHARE_EVERY == 0:
                self.share_directories(name, [each for each, _ in script[n : n + SHARE_EVERY]])
            # On a slow machine, leases that were earned for several steps are idle for too long.
            if without_oplocks := without_oplocks and self.oplocks + self.count_oplocks() == 0:
                self.share_directories(name, [step])
            self.steps += 1
            if (found := step.run(self.mounts[step.mount] / name)) != expected:
                last = "\n".join(f"  {each}" for each, _ in script[max(0, n - 8) : n + 1])
                return f"seed {seed}, step {n}: {difference(expected, found)}\n{last}"
        if shared:
            self.oplocks += self.count_oplocks()
        for top in (self.reference, rng.choice(self.mounts)):
            subprocess.run(["rm", "-r", top / name], check=True)
        return None


def difference(expected, found):
    if isinstance(expected, dict) and isinstance(found, dict):
        expected, found = expected.items() - found.items(), found.items() - expected.items()
    return f"ext4 gives {expected!r:.600}, but dfs gives {found!r:.600}"


@contextlib.contextmanager
def taking_turns(cluster, volume, options=OPTIONS):
    """Yield the `Turns` of a new volume."""
    with contextlib.ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        base.chmod(0o755)  # for the programs of an ordinary user
        (base / "ext4").mkdir()
        tool("mkfs.ext4", "-q", base / "image", "256M").check_returncode()
        subprocess.run(["mount", "-o", "loop", base / "image", base / "ext4"], check=True)
        stack.callback(subprocess.run, ["umount", base / "ext4"], check=True)
        cluster.dfs("volume", "create", volume)
        mounts = []
        for n, flags in enumerate(options):
            mounts.append(MeteredMount(cluster, volume, base / f"m{n}", *flags))
            stack.callback(mounts[-1].umount)
        yield Turns(mounts, base / "ext4")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--release", help="a checkout whose programs run instead of these")
    args = parser.parse_args()
    end_in_order()
    seeds, end = itertools.count(args.seed), time.monotonic() + args.seconds
    rounds = wrong = steps = leases = oplocks = 0
    with tempfile.TemporaryDirectory() as base:
        cluster = LocalCluster(base)
        if args.release:
            cluster.env |= {"PYTHONPATH": args.release, "PYTHONSAFEPATH": "1"}
        try:
            cluster.init().up()
            while time.monotonic() < end:  # New mounts have no backoff that keeps them from leases.
                with taking_turns(cluster, f"turns{rounds}") as turns:
                    for seed in itertools.islice(seeds, 8):
                        rounds += 1
                        if found := turns.round(seed, shared=seed % 3 == 0 and not args.release):
                            wrong += 1
                            print(found, flush=True)
                    steps, leases = steps + turns.steps, leases + turns.leases
                    oplocks += turns.oplocks
        finally:
            cluster.destroy()
    print(f"{wrong} of {rounds} rounds differ; {steps} steps with {oplocks} oplocks;", end=" ")
    print(f"{leases} mounts began with leases")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())

"""Runs `dfs backup run --now pN` for N = 0, 1, ..., and kills run N with SIGKILL at its step N.

A step ends with each change to the cluster or the target, with each part that is read back, and
when a file is written but not renamed.  The program prints the steps, and ends after the first run
that survives.
"""

import itertools
import os
import signal
import sys

from dfs.admin.backups import contents, policies, runner
from dfs.cli.commands import cli
from dfs.client.backup import parts, sending, stores

parts.PART_SIZE = sending.CHUNK_BYTES = 1


def run_until(fatal):
    steps = itertools.count()

    def step(name):
        if next(steps) == fatal:
            print(name, flush=True)
            os.kill(os.getpid(), signal.SIGKILL)

    def step_after(owner, name):
        real = getattr(owner, name)

        async def stepping(*args):
            result = await real(*args)
            if not any(str(arg).endswith(".b.json") for arg in args[1:2]):  # like the first copy
                step(name)
            return result

        setattr(owner, name, stepping)

    def written(descriptor, *_):
        if ".dfs" in os.readlink(f"/proc/self/fd/{descriptor}"):
            step("partial")

    step_after(policies.PolicyTable, "record")
    step_after(runner.PolicySnapshots, "create")
    step_after(runner.PolicySnapshots, "keep_only")
    step_after(stores.DirectoryStore, "put")
    step_after(stores.DirectoryStore, "delete")
    step_after(contents.BackupReader, "_next_part")
    os.posix_fadvise = written
    cli(["backup", "run", "--now", f"p{fatal}"])


if __name__ == "__main__":
    for number in itertools.count():
        if not os.fork():
            run_until(number)
        if (status := os.waitstatus_to_exitcode(os.wait()[1])) != -signal.SIGKILL:
            sys.exit(status)

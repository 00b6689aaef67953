"""`mount.dfs`, `umount.fuse.dfs` and `umount.fuseblk.dfs`, the helpers of mount(8) and umount(8).

mount(8) passes the source, the directory and the options from /etc/fstab.  The helper translates
them into a `dfs mount` command, skips the options that are meant for mount(8) or systemd, and
returns the exit statuses of mount(8).
"""

import contextlib
import io
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import click

from dfs.admin.mounting.block_mounts import is_mounted_from
from dfs.admin.mounting.mount_points import BY_USERS, fstab_mount_points, try_to_protect
from dfs.base.formatting import printable
from dfs.cli.runner import run
from dfs.cli.volumes.mount_cmd import mount
from dfs.errors import InvalidArgument
from dfs.mounts.fstab import to_flags
from dfs.mounts.serving import fence_at
from dfs.system.interrupt import QuietInterrupt
from dfs.system.shutdown_phase import (
    POLL,
    ShutdownPhase,
    control_group,
    current_phase,
    is_shutting_down,
    systemctl,
)
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import canonical, mounts_at

DONE, USAGE, INTERRUPTED, FAILED = 0, 1, 8, 32  # of mount(8)
CLUSTER = Path("/etc/dfs/cluster.json")  # unless the option `cluster` or DFS_CLUSTER says another
DAEMONS = Path("/etc/systemd/system/dfs-daemons.target")
DAEMONS_TIMEOUT = 60.0  # seconds; systemd gives a mount 90
PLAIN = re.compile(r"[A-Za-z0-9._:/-]+")  # sources that /proc/mounts shows unescaped


def mount_main(argv: list[str] | None = None) -> None:
    """`mount.dfs SPEC DIRECTORY [-sfnvrw] [-o OPTIONS]`."""
    with QuietInterrupt("mount.dfs: interrupted"):
        status = _mount(sys.argv[1:] if argv is None else argv)
    sys.exit(status)


def umount_main(argv: list[str] | None = None) -> None:
    """`umount.fuse.dfs DIRECTORY [-flnrv]`."""
    with QuietInterrupt("umount.dfs: interrupted"):
        status = _umount(sys.argv[1:] if argv is None else argv)
    sys.exit(status)


def _mount(argv: list[str]) -> int:
    try:
        (spec, where), flags, options = _parse(argv, 2)
        # This comes first, because a mistake in the options also leaves the directory unmounted.
        if "f" not in flags and BY_USERS.isdisjoint(options) and _is_permanent(Path(where)):
            try_to_protect(Path(where))
        options += [name for flag, name in (("r", "ro"), ("w", "rw")) if flag in flags]
        arguments = _arguments(options, sloppy="s" in flags)
    except InvalidArgument as e:
        sys.stderr.write(f"mount.dfs: {printable(str(e))}\n")
        return USAGE
    if "/" in spec.partition(":")[0]:
        sys.stderr.write(
            f"mount.dfs: {printable(spec)} is not a volume name; mount(8) turns the name into a "
            "path if the current directory has a file of that name, so write it as VOLUME:\n"
        )
        return USAGE
    if "f" in flags:
        return DONE
    if is_mounted_from(spec, canonical(Path(where))):
        return DONE  # `mount -a` does not recognize a block volume, whose source is a loop device.
    if PLAIN.fullmatch(spec):  # `mount -a` recognizes existing mounts by their source
        arguments.append(f"--source={spec}")
    if not any(a.startswith("--cluster=") for a in arguments) and "DFS_CLUSTER" not in os.environ:
        arguments.append(f"--cluster={CLUSTER}")
    command = ["mount", *arguments, "--", spec, where]
    if _is_run_by_systemd() and pathcheck.exists(DAEMONS):
        try:  # This waits for the daemons that are starting, and starts none.
            systemctl("start", DAEMONS.name, timeout=DAEMONS_TIMEOUT)
        except subprocess.TimeoutExpired:  # Other nodes may be able to serve the volume.
            systemctl("start", "--no-block", "--job-mode=ignore-dependencies", "dfs-shutdown")
            if (status := _run(command, verbose="v" in flags)) != FAILED:
                return status
            systemctl("start", DAEMONS.name)
    return _run(command, verbose="v" in flags)


def _is_run_by_systemd() -> bool:
    return control_group().suffix == ".mount"


def _is_permanent(where: Path) -> bool:
    """Whether a directory is configured as a mount point, as opposed to being used once."""
    return os.geteuid() == 0 and (_is_run_by_systemd() or canonical(where) in fstab_mount_points())


def _umount(argv: list[str]) -> int:
    try:
        (where,), flags, _ = _parse(argv, 1)
    except InvalidArgument as e:
        sys.stderr.write(f"umount.dfs: {printable(str(e))}\n")
        return USAGE
    if _is_run_by_systemd() and is_shutting_down():  # see `dfs.admin.shutdown`
        while current_phase() not in (ShutdownPhase.DONE, ShutdownPhase.ABSENT):
            time.sleep(POLL)
        if not mounts_at(canonical(Path(where))):
            return DONE
    if "f" in flags:  # a forced unmount must not wait for the mount process
        os.execvp("umount", ["umount", "-i", "-c", "-f", *["-l"][: "l" in flags], where])  # noqa: S606, S607 - it called us
    if _is_run_by_systemd() and fence_at(canonical(Path(where))):
        flags.add("l")  # A restart must work while programs use it. The directory is protected.
    return _run(["umount", *["--lazy"][: "l" in flags], "--", where], verbose="v" in flags)


def _run(arguments: list[str], *, verbose: bool) -> int:
    """Run a dfs command and translate its exit status.  Stdout is shown only if `verbose`."""
    with contextlib.redirect_stdout(sys.stdout if verbose else io.StringIO()):
        status = run(arguments)
    if status > 128:
        return INTERRUPTED
    return {0: DONE, 2: USAGE}.get(status, FAILED)


def _parse(argv: list[str], count: int) -> tuple[list[str], set[str], list[str]]:
    """Return `count` operands, the flag letters, and the options of every -o."""
    names: list[str] = []
    flags: set[str] = set()
    options: list[str] = []
    left = iter(argv)
    for word in left:
        if word == "--" or not word.startswith("-"):
            names += left if word == "--" else [word]
            continue
        letters = word[1:]
        while letters:
            letter = letters[0]
            letters = letters[1:]
            flags.add(letter)
            if letter == "N":
                raise InvalidArgument("-N is not supported: call mount in that namespace")
            if letter in "ot":
                value = letters or next(left, "")
                letters = ""
                options += value.split(",") if letter == "o" else []
            elif letter not in "sfnvrwl":
                raise InvalidArgument(f"there is no option -{letter}")
    if len(names) != count:
        raise InvalidArgument("usage: mount.dfs VOLUME[:/FOLDER] DIRECTORY [-sfnv] [-o OPTIONS]")
    return names, flags, [option for option in options if option]


def _arguments(options: list[str], *, sloppy: bool) -> list[str]:
    """Translate fstab options into flags of `dfs mount`; raises `InvalidArgument`."""
    offered = [
        option
        for option in mount.params
        if isinstance(option, click.Option)
        and not option.hidden
        and option.name not in ("foreground", "as_json")
    ]
    known = {flag[2:]: one.is_flag for one in offered for flag in one.opts + one.secondary_opts}
    return to_flags(options, known, ["ro", *sorted(one.opts[0][2:] for one in offered)], sloppy)

"""Hands a running mount over to another installation of dfs.

Each release is installed beside the previous one, so that no running process loses its code. The
supervisor of a mount, however, starts each process with its own interpreter, and that of a released
version can be told nothing else. Its environment therefore gets `upgrade_hook.py`, which acts when
such a process starts. No file of the old release changes.
"""

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from dfs.admin.mounting import upgrade_hook
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError
from dfs.system.command_line import command_line
from dfs.system.durable import errors_named
from dfs.system.vfs import pathcheck

HOOK = "dfs_upgrade_hook"
_STAGED = ".new"
_REMOUNT = "unmount the volume and mount it again"


def hand_over(supervisor: int) -> Callable[[], None]:
    """Make a supervisor start its processes from this installation. Return how to undo that.

    Raises `ConfigError` if the caller may not change the supervisor's environment, or `OSError`.
    """
    arguments = command_line(supervisor)
    if not arguments or not _sees_this_installation(supervisor):
        return lambda: None  # It has ended, or it runs in a container, whose image decides.
    programs = Path(os.fsdecode(arguments[0])).parent
    environment = programs.parent
    packages = next(environment.glob("lib/python*/site-packages"), None)
    is_own = programs.resolve() == Path(sys.executable).parent.resolve()
    if packages is None or not pathcheck.exists(environment / "pyvenv.cfg"):
        if is_own:
            return lambda: None
        raise ConfigError(
            f"the mount runs from {environment}, which is not a virtual environment: {_REMOUNT}"
        )
    link = packages / f"{HOOK}{upgrade_hook.LINKS}" / upgrade_hook.identity(supervisor)
    before = link.readlink() if pathcheck.is_symlink(link) else None
    if not is_own:
        _install_hook(packages, link.parent)
    _point(link, None if is_own else Path(sys.executable))
    return partial(_point, link, before)


def _point(link: Path, interpreter: Path | None) -> None:
    with errors_named(link):
        if interpreter is not None:
            staged = link.with_name(link.name + _STAGED)
            staged.unlink(missing_ok=True)
            staged.symlink_to(interpreter)
            staged.replace(link)
        elif pathcheck.is_symlink(link):
            link.unlink()


def _sees_this_installation(pid: int) -> bool:
    programs = Path(sys.executable).parent.resolve()
    try:
        return programs.samefile(f"/proc/{pid}/root{programs}")
    except FileNotFoundError, NotADirectoryError:
        return False


def _install_hook(packages: Path, links: Path) -> None:
    # The path comes from another process, so even root does not write where another user can.
    if (owner := packages.stat().st_uid) != os.geteuid():
        raise ConfigError(
            f"the mount runs from {packages}, which belongs to user {owner}: run the command as"
            f" that user, or {_REMOUNT}"
        )
    with errors_named(links):
        links.mkdir(exist_ok=True)
        links.chmod(0o755)
    for link in links.iterdir():
        if not _names_a_running_process(link.name):
            link.unlink(missing_ok=True)
    files = {
        f"{HOOK}.py": Path(upgrade_hook.__file__).read_bytes(),
        f"{HOOK}.pth": f"import {HOOK}; {HOOK}.forward()\n".encode(),
    }
    for name, content in files.items():
        replace_file(packages / name, content)
        (packages / name).chmod(0o644)


def _names_a_running_process(name: str) -> bool:
    try:
        return upgrade_hook.identity(int(name.partition("-")[0])) == name.removesuffix(_STAGED)
    except OSError, ValueError:
        return False

"""This machine as a place for nodes that systemd runs: their user, directories and units.

Everything that is there already stays as it is, but for the units when they are to be renewed.
"""

import logging
import os
import pwd
import shutil
import sys
from pathlib import Path

import trio

from dfs.admin.sharedfile import replace_file
from dfs.errors import ConfigError, DfsError
from dfs.system.configfile import FILE as CONFIG

log = logging.getLogger(__name__)

# As the units have them.
ETC = Path("/etc/dfs")
DATA = Path("/var/lib/dfs")
USER = "dfs"
UNITS = Path("/etc/systemd/system")
HELPERS = Path("/sbin")  # where mount(8) looks for them
PROGRAMS = Path("/opt/dfs/.venv/bin")  # in the units as they are in the repository
LOST = "lost+found"  # all that a new file system has


def template(name: str) -> str:
    """A file for /etc of this version."""
    return (Path(__file__).parent / "etc" / name).read_text()


def check() -> None:
    """Raise `ConfigError` unless a node can be made here, before anything is changed."""
    missing = [name for name in ("systemctl", "runuser") if shutil.which(name) is None]
    if missing:
        raise ConfigError(
            f"{missing[0]} is not available on this machine: use --dir DIR to start the node "
            "without it"
        )
    there = next(around for around in (ETC, *ETC.parents) if around.exists())
    if not os.access(there, os.W_OK):
        raise ConfigError(
            f"{there} cannot be written: run the command as root, or choose a directory with --dir"
        )


async def prepare(*, renew: bool = False) -> None:
    """See that nodes can be made and run here; raises `DfsError`.

    `renew`: units of another version, or of another place of the program, are replaced.
    """
    check()
    try:
        pwd.getpwnam(USER)
    except KeyError:
        home = ("--home-dir", str(DATA), "--shell", "/usr/sbin/nologin")
        await call("useradd", "--system", "--user-group", *home, USER)
        log.info(f"made user {USER}")
    ours = Path(sys.executable).parent
    _make_places()
    _link_helpers(ours, renew=renew)
    units = {
        UNITS / f"dfs-{unit}.service": template(f"dfs-{unit}.service")
        .replace(str(PROGRAMS), str(ours))
        .encode()
        for unit in ("metadata@", "chunkserver@", "mount@", "mounts")
    }
    stale = [u for u in units if not u.exists() or (renew and u.read_bytes() != units[u])]
    if stale:
        await _check_program()
        make_directory(UNITS)
        for unit in stale:
            replace_file(unit, units[unit])
            unit.chmod(0o644)
            log.info(f"wrote {unit}")
        await call("systemctl", "daemon-reload")


def _make_places() -> None:
    make_directory(ETC)
    if not DATA.exists():
        make_directory(DATA)
        shutil.chown(DATA, USER, USER)
    if not (ETC / CONFIG).exists():
        replace_file(ETC / CONFIG, template(CONFIG).encode())
        (ETC / CONFIG).chmod(0o644)


def _link_helpers(ours: Path, *, renew: bool) -> None:
    for name in ("mount.dfs", "umount.fuse.dfs"):
        link = HELPERS / name
        if (ours / name).exists() and (renew or not link.exists()):
            link.unlink(missing_ok=True)
            link.symlink_to(ours / name)


async def _check_program() -> None:
    """The daemons are not root's, and their units close /home and /root to them."""
    why = "their systemd units deny access to /home and /root"
    if not any(Path(sys.prefix).is_relative_to(place) for place in ("/root", "/home")):
        words = ["runuser", "-u", USER, "--", sys.executable, "-P", "-c", "import dfs"]
        done = await trio.run_process(words, check=False, cwd="/", capture_stderr=True)
        if not done.returncode:
            return
        why = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    raise ConfigError(
        f"the daemons run as user {USER} and cannot use {sys.prefix} ({why}): install dfs under "
        "/opt or /usr/local; with pipx, set PIPX_HOME=/opt/pipx PIPX_BIN_DIR=/usr/local/bin"
    )


def chown_node_directory(node: str) -> None:
    """See that the node's directory is its user's, if it has no data: also if it is root's disk."""
    data = DATA / node
    make_directory(data)  # what it lies in may be root's
    if data.stat().st_uid == 0 and {p.name for p in data.iterdir()} <= {LOST}:
        shutil.chown(data, USER, USER)


def make_directory(directory: Path) -> None:
    """Make one if need be; whatever the umask of root, the daemons read what is in it."""
    if not directory.exists():
        directory.mkdir(parents=True)
        directory.chmod(0o755)


async def call(*command: str) -> None:
    """Run a program of the system, which talks to whoever called us; raises `DfsError`."""
    done = await trio.run_process(command, check=False, cwd="/")
    if done.returncode:
        raise DfsError(f"{' '.join(command[:2])} failed with status {done.returncode}")

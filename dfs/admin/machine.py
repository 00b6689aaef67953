"""Prepares this machine to run nodes under systemd: the user, directories and units.

Existing files are kept, unless the caller asks to renew the units.
"""

import logging
import os
import pwd
import shutil
import sys
from pathlib import Path

import trio

from dfs.admin.mounting.mount_points import fstab_mount_points, try_to_protect
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError, DfsError
from dfs.system.configfile import FILE as CONFIG
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

# These must match the systemd units.
ETC = Path("/etc/dfs")
DATA = Path("/var/lib/dfs")
USER = "dfs"
UNITS = Path("/etc/systemd/system")
HELPERS = Path("/sbin")  # where mount(8) looks for them
PROGRAMS = Path("/opt/dfs/.venv/bin")  # in the units as they are in the repository
MOUNTS = Path("/mnt/dfs")
TEMPLATES = Path(__file__).parent / "etc"
# These get a drop-in, because After= cannot name all instances of a template. An order with the
# daemons or the mount services could form a cycle at boot, for example through docker.service.
VPNS = (
    *("wg-quick@", "openvpn", "openvpn@", "openvpn-client@", "openvpn-server@", "tailscaled"),
    *("zerotier-one", "strongswan", "strongswan-starter"),
)
VPN_ORDER = b"# Stop after the dfs mounts have committed.\n[Unit]\nBefore=dfs-shutdown.service\n"
LOST = "lost+found"  # all that a new file system has


def template(name: str) -> str:
    """Return this release's template of a file for /etc."""
    return (TEMPLATES / name).read_text()


def check() -> None:
    """Raise `ConfigError` unless a node can be made here, before anything is changed."""
    missing = [name for name in ("systemctl", "runuser") if shutil.which(name) is None]
    if missing:
        raise ConfigError(
            f"{missing[0]} is not available on this machine: use --dir DIR to start the node "
            "without it"
        )
    check_writable(ETC)


def check_writable(path: Path) -> None:
    """Raise `ConfigError` unless this user can write to the directory, or create it."""
    there = next(around for around in (path, *path.parents) if pathcheck.exists(around))
    if not os.access(there, os.W_OK):
        raise ConfigError(
            f"{there} cannot be written: run the command as root, or choose a directory with --dir"
        )


async def prepare(*, renew: bool = False) -> None:
    """Create the user, directories and units that nodes need. Raises `DfsError`.

    `renew` replaces units that were written by another release or for another install location.
    """
    check()
    try:
        pwd.getpwnam(USER)
    except KeyError:
        home = ("--home-dir", str(DATA), "--shell", "/usr/sbin/nologin")
        await call("useradd", "--system", "--user-group", *home, USER)
        log.info(f"made user {USER}")
    ours = Path(sys.executable).parent  # the directory with this installation's programs
    _make_places()
    _link_helpers(ours, renew=renew)
    units = {
        UNITS / name: template(name).replace(str(PROGRAMS), str(ours)).encode()
        for name in sorted(file.name for file in TEMPLATES.glob("dfs-*"))
    } | {UNITS / f"{name}.service.d/dfs.conf": VPN_ORDER for name in VPNS}
    stale = [u for u in units if not pathcheck.exists(u) or (renew and u.read_bytes() != units[u])]
    if stale:
        await _check_program()
        make_directory(UNITS)
        for unit in stale:
            make_directory(unit.parent)
            replace_file(unit, units[unit])
            unit.chmod(0o644)
            log.log(logging.INFO if unit.parent == UNITS else logging.DEBUG, f"wrote {unit}")
        await call("systemctl", "daemon-reload")
    if stale or renew:
        await call("systemctl", "enable", "--now", "--no-block", "--quiet", "dfs-shutdown.service")
        _protect_mount_points()


def _protect_mount_points() -> None:
    """Protect the mounts of the next boot, which may be running unprotected or never have run."""
    enabled = UNITS.glob("*.wants/dfs-mount@?*.service")
    for path in (*(MOUNTS / u.stem.partition("@")[2] for u in enabled), *fstab_mount_points()):
        try_to_protect(path)


def _make_places() -> None:
    make_directory(ETC)
    if not pathcheck.exists(DATA):
        make_directory(DATA)
        shutil.chown(DATA, USER, USER)
    if not pathcheck.exists(ETC / CONFIG):
        replace_file(ETC / CONFIG, template(CONFIG).encode())
        (ETC / CONFIG).chmod(0o644)


def _link_helpers(ours: Path, *, renew: bool) -> None:
    for name in ("mount.dfs", "umount.fuse.dfs", "umount.fuseblk.dfs"):
        link = HELPERS / name
        if pathcheck.exists(ours / name) and (renew or not pathcheck.exists(link)):
            link.unlink(missing_ok=True)
            link.symlink_to(ours / name)


async def _check_program() -> None:
    """Check that the daemons' user can run this installation. The units hide /home and /root."""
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
    """Give a node's directory to the daemons' user if it is empty, as a new disk is."""
    data = DATA / node
    make_directory(data)  # the parent may belong to root
    if data.stat().st_uid == 0 and {p.name for p in data.iterdir()} <= {LOST}:
        shutil.chown(data, USER, USER)


def make_directory(directory: Path) -> None:
    """Create a directory that the daemons can read, regardless of root's umask."""
    if not pathcheck.exists(directory):
        directory.mkdir(parents=True)
        directory.chmod(0o755)


async def call(*command: str) -> None:
    """Run a system program and log its output, which must not mix with JSON. Raises `DfsError`."""
    done = await trio.run_process(command, check=False, cwd="/", capture_stdout=True)
    for line in done.stdout.decode(errors="replace").splitlines():
        log.info(line)
    if done.returncode:
        raise DfsError(f"{' '.join(command[:2])} failed with status {done.returncode}")

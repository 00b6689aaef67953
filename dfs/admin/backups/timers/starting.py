"""Chooses and starts this machine's timer; see "What runs a policy" in docs/backup.md."""

import os
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from dfs.admin import machine
from dfs.admin.backups.policies import BackupPolicy, PolicyTable
from dfs.admin.backups.targets import is_available, is_bucket
from dfs.admin.backups.timers.background import BackgroundTimer
from dfs.admin.backups.timers.variables import save_variables
from dfs.admin.local import ClusterDir
from dfs.client.registry import Registry
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError, DfsError
from dfs.system.vfs import pathcheck

UNIT = "dfs-backup"
BOOTED = Path("/run/systemd/system")  # exists if systemd manages this machine


async def start_timer(
    file: Path, cluster_id: bytes, policies: Sequence[BackupPolicy], warn: Callable[[str], None]
) -> str:
    """Make this machine run the policies of a cluster file, and return a sentence that says how.

    `file` is absolute. The call can be repeated. Raises `ConfigError`.
    """
    for policy in policies:
        if policy.target and not await is_available(policy.target, policy.name):
            return "this machine lacks the target, so its timer is left as it is"
    for_bucket = any(is_bucket(policy.target) for policy in policies)
    try:
        if _has_own_daemons(file) or not (unit := _unit_for(file, cluster_id)):
            timer = _background_timer(file, cluster_id)
            timer.variables.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            save_variables(timer.variables, for_bucket=for_bucket, warn=warn)
            timer.resume()
            if not _has_own_daemons(file):
                warn(
                    "the timer ends when this machine restarts: repeat the command with --replace"
                    " then, or run it as root on a machine with systemd"
                )
            return f"a background process runs it, with the log {timer.process.log}"
        variables = machine.ETC / f"{unit.removeprefix('dfs-')}.env"
        machine.make_directory(machine.ETC)
        save_variables(variables, for_bucket=for_bucket, warn=warn)
        if unit != UNIT:
            await _write_units(unit, file, variables)
        await machine.call("systemctl", "enable", "--now", "--quiet", f"{unit}.timer")
    except (DfsError, OSError) as e:
        raise ConfigError(
            f"the policy is stored, but its timer could not be started ({e}): remove the cause and"
            " run `dfs backup add --replace`, or start `dfs backup run` from a timer of your own"
        ) from e
    return f"{unit}.timer runs it on this machine"


async def end_unused_timer(file: Path, volumes: Registry) -> None:
    """Remove this user's background timer if the cluster has no policy left."""
    timer = _background_timer(file, volumes.cluster.get_map().cluster_id)
    table = PolicyTable(volumes.cluster, timeout=volumes.session.deadline)
    if timer.is_wanted() and not await table.all():
        timer.remove()


def _has_own_daemons(file: Path) -> bool:
    """Whether this user runs daemons from the file's directory, with `dfs cluster up`."""
    daemons = ClusterDir.of_file(file).recorded_daemons()
    return any(daemon.pid_file.stat().st_uid == os.geteuid() for daemon in daemons)


def _background_timer(file: Path, cluster_id: bytes) -> BackgroundTimer:
    if _has_own_daemons(file):
        return BackgroundTimer(file.parent, file)
    home = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))  # noqa: PTH111 - It must not raise without a home.
    return BackgroundTimer(home.absolute() / "dfs" / cluster_id.hex(), file)


def _unit_for(file: Path, cluster_id: bytes) -> str:
    """Return the name of the cluster's systemd units, or "" if this user cannot have any."""
    if shutil.which("systemctl") is None or not os.access(machine.UNITS, os.W_OK):
        return ""
    is_machines = file.resolve() == ClusterDir(machine.ETC).file.resolve()
    if is_machines and pathcheck.exists(machine.UNITS / f"{UNIT}.timer"):
        return UNIT
    return f"{UNIT}-{cluster_id.hex()[:8]}" if pathcheck.exists(BOOTED) else ""


async def _write_units(unit: str, file: Path, variables: Path) -> None:
    """Derive units for another cluster file than that of `dfs node setup`."""
    program = f"{_quoted(sys.executable)} -P -m dfs.cli.main --cluster {_quoted(str(file))}"
    for kind in ("service", "timer"):
        text = machine.template(f"{UNIT}.{kind}").replace(f"{UNIT}.timer", f"{unit}.timer")
        text = text.replace(f"{machine.PROGRAMS}/dfs --cluster /etc/dfs/cluster.json", program)
        text = text.replace("/etc/dfs/backup.env", str(variables))
        path = machine.UNITS / f"{unit}.{kind}"
        replace_file(path, os.fsencode(text))
        path.chmod(0o644)
    await machine.call("systemctl", "daemon-reload")


def _quoted(word: str) -> str:
    """Return one word of a unit's command line."""
    for plain, escaped in (("\\", "\\\\"), ('"', '\\"'), ("\n", "\\n"), ("%", "%%"), ("$", "$$")):
        word = word.replace(plain, escaped)
    return f'"{word}"'

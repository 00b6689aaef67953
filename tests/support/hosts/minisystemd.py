#!/opt/dfs/.venv/bin/python
"""`systemctl` of the machines in `machines.py`: starts and stops the units of dfs.

It supports `%i`, `%t`, users, environment files, splitting of variables, and sd_notify(3): `start` of a
unit with `Type=notify` returns once the program says READY, and fails if it ends before.
`poweroff` stops all units, in an order that `Before=` and `After=` allow.
"""

import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

UNITS, STATE = Path("/etc/systemd/system"), Path("/run/test")


def read(name):
    """The settings of a unit for its instance. The values of a repeated key are joined."""
    kind, _, instance = name.removesuffix(".service").partition("@")
    text = (UNITS / f"{kind}@.service").read_text().replace("%i", instance).replace("%t", "/run")
    for drop_in in sorted(UNITS.glob(f"{kind}@{instance}.service.d/*.conf")):
        text += drop_in.read_text()
    service = {}
    for line in text.splitlines():
        key, equals, value = line.partition("=")
        if equals and not line.startswith("#"):
            service[key] = f"{service[key]}\n{value}" if key in service else value
    return service


def environment(service):
    env = {k: v for k, v in os.environ.items() if k == "PATH" or k.startswith("PYTHON")}
    words = service.get("Environment", "").split()
    file = Path(service.get("EnvironmentFile", "-/none").removeprefix("-"))
    if file.exists():
        words += file.read_text().splitlines()
    return env | dict(word.split("=", 1) for word in words if "=" in word)


def arguments(line, env):
    """Expand variables: a lone `$NAME` is split into words, and `${NAME}` is part of one word."""
    words = []
    for word in line.split():
        if word.startswith("$") and not word.startswith("${"):
            words += env.get(word[1:], "").split()
        else:
            for name, value in env.items():
                word = word.replace(f"${{{name}}}", value)
            words.append(word)
    return words


def start(name):
    pid_file = STATE / f"{name}.pid"
    if running(pid_file):
        return 0
    service = read(name)
    env = environment(service)
    for before in service.get("ExecStartPre", "").splitlines():
        line = before.removeprefix("-/bin/").removeprefix("-")
        subprocess.run(arguments(line, env), env=env, check=True)
    notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    address = STATE / f"{name}.notify"
    address.unlink(missing_ok=True)
    notifications.bind(str(address))
    address.chmod(0o666)
    who = pwd.getpwnam(service.get("User", "root"))
    if logs := service.get("LogsDirectory"):
        where = Path("/var/log", logs)
        where.mkdir(exist_ok=True)
        os.chown(where, who.pw_uid, who.pw_gid)
    if runtime := service.get("RuntimeDirectory"):  # No unit is restarted after a crash here.
        shutil.rmtree(Path("/run", runtime), ignore_errors=True)
        Path("/run", runtime).mkdir()
        os.chown(Path("/run", runtime), who.pw_uid, who.pw_gid)
    notifies = service.get("Type", "simple") == "notify"
    if notifies:
        env["NOTIFY_SOCKET"] = str(address)
    with (STATE / f"{name}.log").open("ab") as log:
        process = subprocess.Popen(
            arguments(service["ExecStart"], env), env=env, cwd="/", stdin=subprocess.DEVNULL,
            stdout=log, stderr=log, start_new_session=True,
            user=who.pw_uid, group=who.pw_gid, extra_groups=[], umask=0o077,
        )  # fmt: skip
    pid_file.write_text(str(process.pid))
    notifications.settimeout(0.2)
    lines = []
    while notifies and "READY=1" not in lines:
        if process.poll() is not None:
            sys.stderr.write(f"Job for {name}.service failed.\n")
            return 1
        try:
            lines += notifications.recv(4096).decode().splitlines()
        except TimeoutError:
            continue
    (STATE / f"{name}.status").write_text("\n".join(lines))
    return 0


def running(pid_file):
    try:
        pid = int(pid_file.read_text())
        return (
            pid if Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z" else 0
        )
    except FileNotFoundError, ProcessLookupError:
        return 0


def stop(name):
    pid = running(STATE / f"{name}.pid")
    if pid:
        os.kill(pid, signal.SIGTERM)
    while running(STATE / f"{name}.pid"):
        time.sleep(0.05)
    return 0


def poweroff():
    """Stop the daemons as early as the units allow.  Only an active target orders other units."""
    units = {file.stem: read(file.stem) for file in sorted(STATE.glob("*.pid")) if running(file)}
    wanted = {name for unit in units.values() for name in unit.get("Wants", "").split()}
    units |= {name: {} for name in wanted if (UNITS / name).exists()}

    def starts_before(first, second):
        return (
            second in units[first].get("Before", "").split()
            or first in units[second].get("After", "").split()
        )

    while units:
        free = [one for one in units if not any(starts_before(one, other) for other in units)]
        name = min(free, key=lambda one: one.startswith("dfs-mount"))
        stop(name)
        del units[name]
    return 0


def main(command, *names):
    names = [name for name in names if not name.startswith("--")]
    if command == "daemon-reload" or names == ["dfs-shutdown.service"]:  # that needs real jobs
        return 0
    if names == ["dfs-backup.timer"]:  # A test runs the timer's command itself.
        Path(f"/run/test/{command}-dfs-backup.timer").touch()
        return 0
    if command == "poweroff":
        return poweroff()
    if command in ("stop", "disable", "restart"):
        for name in names:
            stop(name)
    if command in ("enable", "start", "restart"):
        return max(start(name) for name in names)
    return 0 if command in ("stop", "disable") else 2


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

"""systemd units and shell scripts: accepted by the programs that read them."""

import configparser
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from dfs.admin.local import LAUNCH
from dfs.daemon.datadir import DIRECTORIES, PROGRAMS

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
UNITS = sorted((DEPLOY / "systemd").glob("*.service"))
HOOKS = [
    DEPLOY / f"systemd/dfs-{name}.service" for name in ("credential", "saved-changes", "shutdown")
]
SCRIPTS = sorted(DEPLOY.glob("*.sh"))

# The units use nothing else.  `systemd-analyze verify` of this version, which Debian 11 has, accepts
# each of these.  Check an addition against "Added in version" in systemd's manual.
OLDEST_SYSTEMD = 247
OLD_SPECIFIERS = set("%int")
OLD_DIRECTIVES = """
    After Before CapabilityBoundingSet ConditionDirectoryNotEmpty Conflicts DefaultDependencies
    Description Documentation
    Environment EnvironmentFile ExecReload ExecStart ExecStartPre ExecStop ExecStopPost Group
    KillMode LimitNOFILE LoadCredential LockPersonality LogsDirectory Nice NoNewPrivileges
    NotifyAccess OOMPolicy OnCalendar PathChanged PrivateDevices PrivateTmp ProtectControlGroups
    ProtectHome ProtectKernelModules ProtectKernelTunables ProtectSystem ReadWritePaths
    RemainAfterExit RequiresMountsFor Restart RestartPreventExitStatus RestartSec
    RestrictAddressFamilies RestrictNamespaces RestrictSUIDSGID RuntimeDirectory
    RuntimeDirectoryPreserve StartLimitIntervalSec SuccessExitStatus TimeoutStartSec TimeoutStopSec
    Type UMask User WantedBy Wants WatchdogSec CPUWeight Slice
"""
# Later versions have added values to these directives.
OLD_VALUES = {
    "Type": {"notify", "oneshot"},
    "PrivateTmp": {"yes"},
    "ProtectControlGroups": {"yes"},
    "RuntimeDirectoryPreserve": {"yes", "restart"},
}


def read(path):
    unit = configparser.RawConfigParser(strict=False, delimiters="=")
    unit.optionxform = str
    unit.read_string(path.read_text())
    return unit


@pytest.mark.parametrize("path", sorted({*UNITS} - {*HOOKS}), ids=lambda p: p.name)
def test_units_start_our_programs(path):
    unit = read(path)
    start = unit["Service"]["ExecStart"].split()
    assert start[0].startswith("/opt/dfs/.venv/bin/")
    if (timer := path.with_suffix(".timer")).exists():
        assert unit["Service"]["Type"] == "oneshot"
        assert read(timer)["Install"]["WantedBy"] == "timers.target"
    else:
        assert unit["Service"]["Restart"] == "on-failure"
        assert unit["Install"]["WantedBy"] == "multi-user.target"


def test_every_unit_with_a_copy_of_the_credential_restarts_when_it_changes():
    copying = {path.name: read(path) for path in UNITS if "LoadCredential" in read(path)["Service"]}
    restart = read(DEPLOY / "systemd/dfs-credential.service")["Service"]["ExecStart"]
    assert set(restart.partition("try-restart")[2].split()) == set(copying)
    watched = read(DEPLOY / "systemd/dfs-credential.path")["Path"]["PathChanged"]
    for unit in copying.values():
        assert unit["Service"]["LoadCredential"].endswith(f":{watched}")
        name = unit["Service"]["LoadCredential"].partition(":")[0]
        assert f"DFS_CREDENTIAL=/run/credentials/%n/{name}" in unit["Service"]["Environment"]
        assert "dfs-credential.path" in unit["Unit"]["Wants"].split()


@pytest.mark.parametrize("role", PROGRAMS)
def test_daemons_find_the_directories_that_format_makes(role):
    unit = read(DEPLOY / f"systemd/dfs-{PROGRAMS[role]}@.service")
    start = unit["Service"]["ExecStart"].split()
    assert start[start.index("-m") : start.index("--data")] == [*LAUNCH, "-m", PROGRAMS[role]]
    # The start has no timeout, and the unit is active once the daemon serves.
    assert (unit["Service"]["Type"], unit["Service"]["TimeoutStartSec"]) == ("notify", "infinity")
    node = unit["Service"]["ReadWritePaths"]
    assert start[start.index("--data") + 1] == f"{node}/{DIRECTORIES[role]}"
    assert unit["Unit"]["RequiresMountsFor"] == node


@pytest.mark.parametrize("name", ["metadata@", "chunkserver@", "mount@", "mounts"])
def test_daemons_and_mounts_outweigh_other_services(name):
    service = read(DEPLOY / f"systemd/dfs-{name}.service")["Service"]
    assert int(service["CPUWeight"]) >= 10 * 100
    assert "@" not in name or service["Slice"] == "system.slice"


def test_daemons_and_mounts_outweigh_other_containers():
    services = yaml.safe_load((DEPLOY / "docker/compose.yaml").read_text())["services"]
    heavy = {name for name in services if services[name].get("cpu_shares", 0) >= 10 * 1024}
    assert heavy == {"mount", *(name for name in services if name.startswith("node"))}


def too_new(text):
    """The lines of a unit that the oldest supported systemd is not known to understand."""
    return [
        line
        for line, name, value in re.findall(r"^((\w+)=(.*))", text, re.MULTILINE)
        if name not in OLD_DIRECTIVES.split()
        or value not in OLD_VALUES.get(name, {value})
        or set(re.findall("%(.)", value)) - OLD_SPECIFIERS
        or (name == "LoadCredential" and ":/" not in value)  # A search for the file is newer.
    ]


@pytest.mark.parametrize("path", sorted(DEPLOY.glob("systemd/*")), ids=lambda p: p.name)
def test_units_need_nothing_that_the_oldest_systemd_lacks(path):
    assert not too_new(path.read_text())


@pytest.mark.parametrize(
    "line", ["Environment=KEY=%d/key", "Type=notify-reload", "RestartSteps=3", "LoadCredential=key"]
)
def test_features_of_a_newer_systemd_are_noticed(line):
    assert too_new(f"[Service]\n{line}\n") == [line]


def test_the_manual_names_the_oldest_systemd():
    assert f"systemd {OLDEST_SYSTEMD} or later" in (DEPLOY.parent / "docs/install.md").read_text()


def verify(directory, edit=lambda text: text):
    """`systemd-analyze verify` of instances of all units, with programs that exist."""
    others = sorted(set(DEPLOY.glob("systemd/*")) - set(UNITS))
    paths = [shutil.copy(other, directory) for other in others]
    for path in UNITS:
        text = path.read_text().replace("/opt/dfs/.venv/bin/python", "/usr/bin/env")
        text = text.replace("/opt/dfs/.venv/bin/dfs", "/usr/bin/env")
        assert "/opt/dfs/.venv" not in text
        instance = directory / path.name.replace("@", "@x")
        instance.write_text(edit(text))
        paths.append(instance)
    return subprocess.run(
        ["systemd-analyze", "verify", "--man=no", *paths],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.needs("systemd-analyze")
def test_systemd_accepts_the_units(tmp_path):
    done = verify(tmp_path)
    # it also loads the machine's own units and talks about those
    ours = [line for line in done.stderr.splitlines() if "dfs-" in line]
    assert (done.returncode, ours) == (0, []), done.stderr


@pytest.mark.needs("systemd-analyze")
def test_systemd_can_refuse_a_unit(tmp_path):
    done = verify(tmp_path, lambda text: text.replace("TimeoutStopSec=", "TimeoutStopSek="))
    assert "TimeoutStopSek" in done.stderr


@pytest.mark.full
@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize("daemon", ["metadata node", "chunkserver"])
@pytest.mark.parametrize(
    "mount", ["dfs-mount@x.service", "dfs-mounts.service", "mnt-photos.mount", "mnt-summer.mount"]
)
def test_systemd_orders_writing_mounts_after_the_daemons(tmp_path, daemon, mount):
    """The opposite order is then a cycle.  The mount units come from the manual's fstab."""
    manual = (DEPLOY.parent / "docs/mounting.md").read_text().splitlines()
    fstab = tmp_path / "fstab"
    fstab.write_text("".join(f"{line}\n" for line in manual if line.endswith(" 0 0")))
    generator = "/lib/systemd/system-generators/systemd-fstab-generator"
    env = {"SYSTEMD_FSTAB": str(fstab), "SYSTEMD_PROC_CMDLINE": ""}
    subprocess.run([generator, *[tmp_path] * 3], env=env, check=True)
    assert (tmp_path / "mnt-summer.mount").exists()
    line = f"Description=dfs {daemon} %i\n"
    done = verify(tmp_path, lambda text: text.replace(line, f"Requires={mount}\nAfter={mount}\n"))
    read_only = mount == "mnt-summer.mount"
    assert ("ordering cycle" in done.stderr) != read_only, done.stderr


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda p: p.name)
def test_scripts_parse(path):
    done = subprocess.run(["bash", "-n", path], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.needs("shellcheck")
def test_scripts_pass_shellcheck():
    subprocess.run(["shellcheck", "-x", *SCRIPTS], cwd=DEPLOY.parent, check=True)

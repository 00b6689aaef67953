"""Which timer `dfs backup add` starts, on a machine whose directories and systemctl are fakes."""

import os
import sys
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from dfs.admin import machine
from dfs.admin.backups.policies import SECOND, BackupPolicy, PolicyStatus, RunRecord
from dfs.admin.backups.timers import background, loop, starting
from dfs.admin.backups.timers.variables import FOR_BUCKETS, read_variables
from dfs.errors import ConfigError, DfsError

CLUSTER_ID = bytes(range(16))
POLICY = BackupPolicy("p", "v", "00", 0, 0, 3600, 3, "s3://bucket/dfs")
KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "a secret/+"}


@pytest.fixture
def systemctl(tmp_path, monkeypatch):
    for module, name in ((machine, "ETC"), (machine, "UNITS"), (starting, "BOOTED")):
        (tmp_path / name).mkdir()
        monkeypatch.setattr(module, name, tmp_path / name)
    for name in [*filter(FOR_BUCKETS.fullmatch, os.environ)]:
        monkeypatch.delenv(name)
    for name, value in (KEYS | {"XDG_STATE_HOME": str(tmp_path / "state")}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(starting, "shutil", Mock(which=str))
    monkeypatch.setattr(background, "spawn", Mock())
    monkeypatch.setattr(machine, "call", AsyncMock())
    return machine.call


async def start(file):
    warnings = []
    await starting.start_timer(file, CLUSTER_ID, [POLICY], warnings.append)
    return warnings


async def test_a_node_enables_its_timer_and_keeps_the_first_keys(systemctl, monkeypatch):
    (machine.UNITS / "dfs-backup.timer").touch()
    assert await start(machine.ETC / "cluster.json") == []
    systemctl.assert_awaited_once_with(
        "systemctl", "enable", "--now", "--quiet", "dfs-backup.timer"
    )
    variables = machine.ETC / "backup.env"
    assert variables.stat().st_mode & 0o777 == 0o600
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "other")
    (warning,) = await start(machine.ETC / "cluster.json")
    assert "keeps its own AWS_ACCESS_KEY_ID" in warning
    assert read_variables(variables) == KEYS

    systemctl.side_effect = DfsError("masked")
    with pytest.raises(ConfigError, match=r"timer could not be started \(masked\)"):
        await start(machine.ETC / "cluster.json")


async def test_another_machine_gets_units_for_its_cluster_file(systemctl):
    assert await start(Path("/keys/100% admin.dfs")) == []
    assert systemctl.await_args.args[-1] == "dfs-backup-00010203.timer"
    service = (machine.UNITS / "dfs-backup-00010203.service").read_text()
    command = f'"{sys.executable}" -P -m dfs.cli.main --cluster "/keys/100%% admin.dfs" backup run'
    assert f"\nExecStart={command}\n" in service
    assert f"\nEnvironmentFile=-{machine.ETC}/backup-00010203.env\n" in service
    assert read_variables(machine.ETC / "backup-00010203.env") == KEYS
    assert "OnCalendar" in (machine.UNITS / "dfs-backup-00010203.timer").read_text()


async def test_a_machine_without_systemd_gets_a_process(systemctl, tmp_path):
    starting.BOOTED.rmdir()
    (warning,) = await start(tmp_path / "admin.dfs")
    assert "ends when this machine restarts" in warning
    systemctl.assert_not_awaited()
    background.spawn.assert_called_once()
    assert read_variables(tmp_path / "state/dfs" / CLUSTER_ID.hex() / "backup.env") == KEYS


async def test_a_machine_without_the_target_gets_no_timer(systemctl, tmp_path, monkeypatch):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    assert await start(tmp_path / "admin.dfs") == []
    systemctl.assert_not_awaited()
    background.spawn.assert_not_called()


def test_the_process_leaves_a_new_policy_to_its_author_at_first():
    new, done = (PolicyStatus("p", POLICY, RunRecord(finished=n)) for n in (0, 1))
    assert not loop.due_policies([new], SECOND)
    assert loop.due_policies([new], 60 * SECOND)
    assert not loop.due_policies([done, PolicyStatus("bad", None, RunRecord())], 60 * SECOND)
    assert loop.due_policies([done], 3600 * SECOND) != loop.due_policies([new], 3600 * SECOND)

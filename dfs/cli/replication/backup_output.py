"""Prints the policies, outcomes and stored backups of `dfs backup`."""

import sys
from dataclasses import asdict
from typing import TYPE_CHECKING, NotRequired, TypedDict

import click

from dfs.base.durations import format_duration
from dfs.base.formatting import count, human_size, local_time, printable
from dfs.cli.common.invocation import JsonObject, echo_json, warn
from dfs.cli.display.tables import table_lines

if TYPE_CHECKING:
    from dfs.admin.backups.catalog import StoredBackup
    from dfs.admin.backups.cluster.report import ClusterRestoreReport
    from dfs.admin.backups.inspection import BackupVerdict
    from dfs.admin.backups.job import RunOutcome
    from dfs.admin.backups.policies import BackupPolicy, PolicyStatus


class IncludedVolumeJson(TypedDict):
    """The JSON form of an `IncludedVolume`."""

    name: str
    volume_id: str
    backup: str
    error: str


class BackupJson(TypedDict):
    """The JSON form of a stored backup."""

    policy: str
    name: str
    time: int  # ns; 0 if it is unknown
    kind: str  # "full", "incremental" or "cluster"
    partial: bool
    root: str
    bytes_stored: int
    recipients: tuple[str, ...]
    folder: str
    volumes: NotRequired[list[IncludedVolumeJson]]  # only for a cluster


class CheckedBackupJson(BackupJson):
    """A stored backup, and what is wrong with it."""

    problem: str


def describe_policy(policy: "BackupPolicy") -> str:
    """Return a policy as one sentence."""
    from dfs.admin.backups.policies import subject_of

    what = f"makes a snapshot of volume {policy.volume}"
    if policy.target:
        how = " with encryption" if policy.recipients else " without encryption"
        folder = f"{printable(policy.target)}/{policy.name}"
        what = f"backs up {subject_of(policy.volume)}{how} to {folder}"
    every = format_duration(policy.every)
    return f"policy {policy.name} {what} every {every} and keeps the last {policy.keep}"


def print_outcome(outcome: "RunOutcome", *, quiet: bool) -> None:
    """Print what a run did for a policy. If `quiet` is set, print only its problems."""
    from dfs.admin.backups.job import NAMED

    for problem in filter(None, (*outcome.warnings, outcome.error)):
        warn(printable(f"{outcome.policy}: {problem}"))
    if len(outcome.unreadable) > NAMED:
        for path in outcome.unreadable:
            warn(printable(f"{outcome.policy}: {path} cannot be read"))
    if quiet or outcome.error:
        return
    if outcome.result == "check":
        verb = "checked" if outcome.warnings else "verified"  # Some may need their key.
        click.echo(f"{outcome.policy}: {verb} all backups, {human_size(outcome.bytes_stored)}")
        return
    if outcome.result == "snapshot":
        noun = "snapshot"
        text = f"made snapshot {outcome.name}"
    else:
        verb = "resumed" if outcome.resumed else "made"
        size = human_size(outcome.bytes_stored)
        noun = "backup"
        text = f"{verb} and verified {outcome.result} backup {outcome.name}, {size}"
    expired = f"; expired {count(len(outcome.expired), noun)}" if outcome.expired else ""
    click.echo(f"{outcome.policy}: {text}{expired}", file=sys.stdout)


def print_policies(found: "list[PolicyStatus]", *, as_json: bool) -> None:
    """Print the table of policies, followed by their errors."""
    from dfs.base.clock import SystemClock

    now = SystemClock().time_ns()
    if as_json:
        echo_json([_status_as_dict(status, now) for status in found])
        return
    if not found:
        click.echo("there are no backup policies: add one with `dfs backup add`", err=True)
        return
    rows = [["policy", "volume", "every", "keep", "last success", "next due", "state", "target"]]
    rows += [
        [
            policy.name,
            "(all)" if policy.whole_cluster else policy.volume,
            format_duration(policy.every),
            str(policy.keep),
            local_time(status.record.finished) if status.record.finished else "never",
            "now"
            if policy.is_due(status.record, now)
            else local_time(policy.due_at(status.record)),
            _state(status, now),
            printable(policy.target) or "(snapshots only)",
        ]
        for status in found
        if (policy := status.policy)
    ]
    errors = [printable(f"{status.name}: {status.error}") for status in found if status.error]
    errors += [printable(f"{s.name}: {s.record.damage}") for s in found if s.record.damage]
    click.echo("\n".join([*table_lines(rows), *errors]))


def _state(status: "PolicyStatus", now: int) -> str:
    if status.error or status.policy is None:
        return "failed"
    if now >= status.policy.late_at(status.record):
        return "late"
    return "due" if status.policy.is_due(status.record, now) else "ok"


def _status_as_dict(status: "PolicyStatus", now: int) -> JsonObject:
    policy = status.policy
    record = status.record
    return (asdict(policy) if policy else {"name": status.name}) | {
        "state": _state(status, now),
        "last_success": record.finished or None,
        "due_at": policy and policy.due_at(record),
        "late_at": policy and policy.late_at(record),
        "error": record.error,
        "last_check": record.checked or None,
        "damage": record.damage,
    }


def print_backups(found: "dict[str, list[BackupVerdict]]", good: str, *, as_json: bool) -> None:
    """Print the backups of each policy. `good` is the state of a backup without a problem."""
    backups: list[CheckedBackupJson] = [
        {**backup_as_dict(policy, backup), "problem": problem}
        for policy, verdicts in found.items()
        for backup, problem in verdicts
    ]
    if as_json:
        echo_json(backups)
        return
    if not backups:
        click.echo("there is no complete backup yet: `dfs backup run` makes one", err=True)
        return
    rows = [["policy", "backup", "time", "kind", "size", "encrypted", "state"]]
    rows += [
        [
            backup["policy"],
            backup["name"],
            local_time(backup["time"]) if backup["time"] else "unknown",
            backup["kind"],
            human_size(backup["bytes_stored"]),
            "yes" if backup["recipients"] else "no",
            _backup_state(backup) or good,
        ]
        for backup in backups
    ]
    problems = [printable(f"{b['name']}: {b['problem']}") for b in backups if b["problem"]]
    problems += [printable(f"{b['name']}: {text}") for b in backups for text in _failures(b)]
    click.echo("\n".join([*table_lines(rows), *problems]))


def _backup_state(backup: CheckedBackupJson) -> str:
    if backup["problem"]:
        return "DAMAGED"
    if backup["partial"]:
        return "PARTIAL"
    return "INCOMPLETE" if _failures(backup) else ""


def _failures(backup: CheckedBackupJson) -> list[str]:
    from dfs.admin.backups.catalog import IncludedVolume

    def state(volume: IncludedVolume) -> str:
        if volume.is_partial:
            return "lacks files"
        return "has an older state" if volume.backup else "is missing"

    volumes = [IncludedVolume(**fields) for fields in backup.get("volumes", ())]
    return [f"volume {v.name} {state(v)}: {v.error}" for v in volumes if v.error]


def print_cluster_restore(
    report: "ClusterRestoreReport", backup: "StoredBackup", access: "StoredBackup"
) -> None:
    """Print what a restore of the cluster has achieved, and the next steps."""
    what = "a part of backup" if report.errors else "backup"
    click.echo(f"restored {what} {backup.name} of {local_time(backup.time)}")
    click.echo(
        f"{count(len(report.volumes), 'volume')}, {count(len(report.users), 'user')},"
        f" {count(len(report.access_keys), 'access key')}; wrote"
        f" {count(report.keys_written, 'key')} to the key-value store"
    )
    if report.users:
        click.echo(
            f"access rights are those of {local_time(access.time)}: repeat later revocations"
        )
        click.echo("`dfs user reissue NAME` writes a user's credential file for this cluster")
    if report.policies and not report.errors:
        click.echo(f"to resume backups, run `dfs backup adopt {' '.join(report.policies)}`")


def backup_as_dict(policy: str, backup: "StoredBackup") -> BackupJson:
    """Return the JSON form of a stored backup."""
    found: BackupJson = {
        "policy": policy,
        "name": backup.name,
        "time": backup.time,
        "kind": "incremental" if backup.base else "full",
        "partial": bool(backup.lost),
        "root": backup.root,
        "bytes_stored": backup.size,
        "recipients": backup.recipients,
        "folder": f"{policy}/{backup.folder}",
    }
    if backup.whole_cluster:
        found["kind"] = "cluster"
        found["volumes"] = [
            {"name": v.name, "volume_id": v.volume_id, "backup": v.backup, "error": v.error}
            for v in backup.volumes
        ]
    return found

"""`dfs backup`, which schedules, runs, lists and checks backups."""

import itertools
import socket
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from dfs.base.formatting import count, human_duration
from dfs.cli.common.completion import policy_names, volume_names
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
    warn,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.common.suggestions import files
from dfs.cli.common.units import duration
from dfs.cli.replication import backup_output as output
from dfs.cli.replication.backup_restore_cmd import claims, fill_claims, restore
from dfs.cli.replication.backup_sources import (
    find_policies,
    from_option,
    identity_option,
    policy_store,
    warn_printable,
)
from dfs.errors import Corrupt, Forbidden, InUse, NotFound, WrongVersion
lazy from dfs.admin.backups.timers import starting

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from dfs.admin.backups.catalog import Chain, StoredBackup
    from dfs.admin.backups.inspection import BackupVerdict
    from dfs.admin.backups.job import RunOutcome
    from dfs.admin.backups.policies import BackupPolicy, PolicySettings
    from dfs.admin.backups.runner import BackupRunner
    from dfs.client.registry import Registry


def _seconds(text: str) -> int:
    if (seconds := duration(text)) < 1:
        raise click.BadParameter(f"{text!r} is not a duration of at least one second")
    return round(seconds)


def _seconds_or_never(text: str) -> int:
    return 0 if text.strip().lower() == "never" else _seconds(text)


def _seconds_or_default(text: str) -> int | None:
    return None if text.strip().lower() == "default" else _seconds(text)


def _is_given(parameter: str) -> bool:
    source = click.get_current_context().get_parameter_source(parameter)
    return source is not ParameterSource.DEFAULT


_timer_option = click.option(
    "--timer/--no-timer",
    default=True,
    envvar="DFS_BACKUP_TIMER",
    help="Make this machine start `dfs backup run` regularly. This is the default, except in the "
    "container image, whose pod or service `backup` does so.",
)


async def _start_timer(
    cluster_path: str | None, volumes: "Registry", policies: "list[BackupPolicy]", *, timer: bool
) -> str:
    """Return a sentence that says what runs the policies."""
    if not timer:
        return (
            "`dfs backup run` does the work: the pod or service `backup`, or your timer, starts it"
        )
    cluster_id = volumes.cluster.get_map().cluster_id
    return await starting.start_timer(
        cluster_file(cluster_path).absolute(), cluster_id, policies, warn
    )


def _with_runner[T](
    cluster_path: str | None,
    work: "Callable[[BackupRunner, Registry], Awaitable[T]]",
    *,
    has_timer: bool = True,
) -> T:
    from dfs.admin.backups.contents import ByteProgress
    from dfs.admin.backups.runner import BackupRunner
    from dfs.cli.common.client import connect_registry
    from dfs.cli.display.progress import ProgressMeter
    from dfs.client.backup.target import chunk_client

    async def main() -> T:
        async with connect_registry(cluster_file(cluster_path)) as volumes:
            with ProgressMeter("back up and verify") as meter:
                chunks = partial(chunk_client, volumes.cluster)
                progress = ByteProgress(meter.expect, meter.done)
                machine = socket.gethostname() if has_timer else ""
                runner = BackupRunner(volumes, chunks, progress=progress, machine=machine)
                return await work(runner, volumes)

    return run_async(main)


@click.group(cls=CommandGroup)
def backup() -> None:
    """Schedule snapshots and backups, and restore volumes from backups.

    A policy backs up one volume or the whole cluster at regular times. The cluster stores the
    policies, and `dfs backup run` does what is due. A timer on the machine that has added a
    policy starts that command. On Kubernetes and Compose, the pod or service `backup` does.

    A TARGET is a directory or s3://BUCKET/PREFIX. S3 needs AWS_ACCESS_KEY_ID and
    AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL.

    \b
    Examples:
      dfs backup add photos --every 1d --keep 30 --to /mnt/backup
      dfs backup run
      dfs backup restore photos photos-restored --from /mnt/backup
    """


@backup.command()
@cluster_option
@json_option
@click.option(
    "--all",
    "whole_cluster",
    is_flag=True,
    help="Back up the whole cluster: all present and future volumes with their claims, and users, "
    "settings, policies and key-value data. S3 access keys are included only with --encrypt-to.",
)
@click.option(
    "--name", metavar="POLICY", help="Name of the policy. [default: VOLUME, or cluster with --all]"
)
@click.option(
    "--to",
    "target",
    metavar="TARGET",
    shell_complete=files,
    help="An existing directory, or s3://BUCKET/PREFIX. The backups go into its folder POLICY. "
    "[default: make only snapshots]",
)
@click.option(
    "--snapshots-only", is_flag=True, help="With --replace, stop making backups in a target."
)
@click.option(
    "--every",
    type=_seconds,
    default="1d",
    show_default=True,
    metavar="DURATION",
    help="Make one backup in each period of this length.",
)
@click.option(
    "--start",
    default="now",
    show_default=True,
    metavar="TIME",
    help="A time at which a period begins, such as 02:00. The first backup is due at once.",
)
@click.option(
    "--keep",
    type=int,
    default=30,
    show_default=True,
    metavar="N",
    help="Keep the newest N backups or snapshots, and the older backups that they need.",
)
@click.option(
    "--full-every",
    type=int,
    default=7,
    show_default=True,
    metavar="N",
    help="Make every Nth backup a full one. The others are incremental.",
)
@click.option(
    "--grace",
    type=_seconds_or_default,
    metavar="DURATION|default",
    help="Report a backup as late if it is not complete this long after it became due. "
    "[default: half a period, and at least 15m]",
)
@click.option(
    "--check-every",
    type=_seconds_or_never,
    default="30d",
    show_default=True,
    metavar="DURATION|never",
    help="Read all stored backups this often, to find decay before a restore does.",
)
@click.option(
    "--encrypt-to",
    "recipients",
    multiple=True,
    metavar="PUBLIC_KEY",
    help="Encrypt the backups for this age public key. May be repeated.",
)
@click.option(
    "--no-encrypt", is_flag=True, help="End the encryption of a policy. Older backups keep theirs."
)
@click.option(
    "--replace",
    is_flag=True,
    help="Change an existing policy. Options that you leave out keep their values.",
)
@_timer_option
@click.option(
    "--adopt",
    is_flag=True,
    help="Take over the backups that another volume or cluster has in the folder. This policy's "
    "retention will expire them.",
)
@click.argument("volume", required=False, shell_complete=volume_names)
def add(
    cluster_path: str | None,
    as_json: bool,
    name: str | None,
    target: str | None,
    every: int,
    start: str,
    keep: int,
    full_every: int,
    grace: int | None,
    check_every: int,
    recipients: tuple[str, ...],
    no_encrypt: bool,
    snapshots_only: bool,
    replace: bool,
    timer: bool,
    adopt: bool,
    whole_cluster: bool,
    volume: str | None,
) -> None:
    """Add a backup or snapshot policy for VOLUME or the cluster.

    The command prepares the target, so run it on a machine that can write there. It also starts
    a timer on this machine, which runs the policy. The policy contains no secrets, so the command
    saves the S3 variables for that timer in a private file.

    \b
    Examples:
      dfs backup add photos --start 02:00 --to s3://backups/dfs
      dfs backup add photos --name photos-hourly --every 1h --keep 48
      dfs backup add --all --to s3://backups/dfs --encrypt-to age1...
      dfs backup add photos --every 12h --replace
    """
    from dfs.admin.backups.age import normalize_recipients
    from dfs.admin.backups.policies import SECOND
    from dfs.admin.backups.targets import normalize_target
    from dfs.client.cluster.agreed_time import cluster_now
    from dfs.client.history import timespec

    if whole_cluster == (volume is not None):
        raise click.UsageError("give either VOLUME or --all")
    if recipients and no_encrypt:
        raise click.UsageError("--encrypt-to and --no-encrypt cannot be used together")
    if target is not None and snapshots_only:
        raise click.UsageError("--to and --snapshots-only cannot be used together")
    settings: PolicySettings = {}
    if target is not None or snapshots_only:
        settings["target"] = "" if target is None else normalize_target(target)
    if recipients or no_encrypt:
        settings["recipients"] = normalize_recipients(recipients)
    if _is_given("every"):
        settings["every"] = every
    if _is_given("keep"):
        settings["keep"] = keep
    if _is_given("full_every"):
        settings["full_every"] = full_every
    if _is_given("grace"):
        settings["grace"] = grace
    if _is_given("check_every"):
        settings["check_every"] = check_every

    async def work(runner: "BackupRunner", volumes: "Registry") -> "tuple[BackupPolicy, str]":
        if _is_given("start"):
            if (moment := timespec.parse(start, await cluster_now(volumes.cluster))) is None:
                raise click.BadParameter(
                    f"{start!r} is not a time such as 02:00", param_hint="--start"
                )
            settings["start"] = moment - moment % SECOND
        policy = await runner.define(
            (volume or "cluster") if name is None else name,
            volume,
            settings,
            overwrite=replace,
            adopt=adopt,
            warn=warn,
        )
        return policy, await _start_timer(cluster_path, volumes, [policy], timer=timer)

    policy, runs = _with_runner(cluster_path, work, has_timer=timer)
    if whole_cluster and not policy.recipients:
        warn("without --encrypt-to, the backups leave out S3 access keys, which are secrets")
    if as_json:
        echo_json(asdict(policy))
    else:
        click.echo(output.describe_policy(policy))
        click.echo(runs)


@backup.command("adopt")
@cluster_option
@json_option
@_timer_option
@click.argument(
    "policies", metavar="POLICY...", nargs=-1, required=True, shell_complete=policy_names
)
def adopt_(cluster_path: str | None, as_json: bool, timer: bool, policies: tuple[str, ...]) -> None:
    """Let restored policies continue in their old folders.

    Retention then expires the old backups as new ones arrive, and the runs of the old cluster
    fail. Check the restored data first, and do not use this command in a rehearsal. Like `dfs
    backup add`, it starts a timer on this machine.
    """

    async def work(runner: "BackupRunner", volumes: "Registry") -> "tuple[list[BackupPolicy], str]":
        adopted = [await runner.adopt(name, warn) for name in policies]
        return adopted, await _start_timer(cluster_path, volumes, adopted, timer=timer)

    adopted, runs = _with_runner(cluster_path, work, has_timer=timer)
    if as_json:
        echo_json([asdict(policy) for policy in adopted])
    else:
        click.echo("\n".join([*map(output.describe_policy, adopted), runs]))


@backup.command()
@cluster_option
@json_option
@click.argument("policy", shell_complete=policy_names)
def remove(cluster_path: str | None, as_json: bool, policy: str) -> None:
    """Remove POLICY, and keep its backups.

    The snapshot that was the base of the next incremental backup is deleted. A policy that makes
    only snapshots keeps all of them.
    """

    async def work(runner: "BackupRunner", volumes: "Registry") -> None:
        await runner.remove(policy)
        await starting.end_unused_timer(cluster_file(cluster_path).absolute(), volumes)

    _with_runner(cluster_path, work)
    if as_json:
        echo_json({"name": policy})
    else:
        click.echo(f"removed policy {policy}; its backups or scheduled snapshots are kept")


@backup.command()
@cluster_option
@json_option
@click.option("--now", is_flag=True, help="Make backups even if they are not due.")
@click.option("--full", is_flag=True, help="Make full backups now, and discard interrupted ones.")
@click.option(
    "--jobs",
    type=click.IntRange(1, 64),
    default=2,
    show_default=True,
    metavar="N",
    help="Number of policies, and of volumes in a cluster policy, that run at the same time.",
)
@click.argument("policies", metavar="[POLICY]...", nargs=-1, shell_complete=policy_names)
def run(
    cluster_path: str | None,
    as_json: bool,
    now: bool,
    full: bool,
    jobs: int,
    policies: tuple[str, ...],
) -> None:
    """Make the due backups and snapshots, and expire old ones.

    Without POLICY, all policies are considered, except those that another machine's timer runs
    and whose target this machine lacks. Each backup is read back and verified before it
    counts. An interrupted backup is resumed, and a failed one is tried again by the next run.
    A policy also checks its stored backups when that is due. The cluster's time decides.

    If files cannot be read, the backup saves all others, names these, and is partial.

    The exit status is 1 if a policy failed, made a partial backup or found damage. A policy on
    which another runner is working is skipped, which counts as a failure only with --now or
    --full.
    """
    from dfs.client.cluster.agreed_time import read_time
    from dfs.volume.dates import TOLERANCE

    force = now or full
    report = partial(output.print_outcome, quiet=as_json)

    async def work(runner: "BackupRunner", volumes: "Registry") -> "list[RunOutcome]":
        if abs(behind := (await read_time(volumes.cluster)).estimate) > TOLERANCE:
            skew = f"{human_duration(abs(behind) / 1e9)} {'behind' if behind > 0 else 'ahead of'}"
            warn(f"the clock of this machine is {skew} the cluster's, which decides: run NTP")
        return await runner.run(policies, force=force, full=full, jobs=jobs, report=report)

    outcomes = _with_runner(cluster_path, work)
    if as_json:
        echo_json([asdict(outcome) for outcome in outcomes])
    elif not outcomes:
        click.echo("no backup is due")
    if any(outcome.error and (force or outcome.result != "busy") for outcome in outcomes):
        click.get_current_context().exit(1)


@backup.command("list")
@cluster_option
@json_option
@from_option
@click.argument("policy", required=False, shell_complete=policy_names)
def list_(cluster_path: str | None, as_json: bool, target: str | None, policy: str | None) -> None:
    """List the policies, or the stored backups.

    Without arguments, the command lists the policies and their last results. With POLICY, it
    lists the backups of that policy, oldest first. With --from, it lists the backups in a target
    and needs no cluster.
    """
    from dfs.admin.backups.checking import list_all
    from dfs.admin.backups.inspection import stored_policies
    from dfs.admin.backups.rebuilding import load_catalog
    from dfs.admin.backups.targets import normalize_target, open_target

    if policy is None and target is None:
        statuses = run_async(find_policies, cluster_path, None)
        output.print_policies(statuses, as_json=as_json)
        if not as_json and not any(s.policy and s.policy.whole_cluster for s in statuses):
            warn("no policy covers all volumes, users and keys: see `dfs backup add --all`")
        return
    found: dict[str, list[BackupVerdict]] = {}

    problems: list[str] = []

    async def work() -> None:
        if policy is None:
            names = await stored_policies(open_target(normalize_target(target or "")))
        else:
            names = [policy]
        for name in names:
            store = await policy_store(cluster_path, target, name)
            try:
                found[name] = await list_all(store, await load_catalog(store, warn=problems.append))
            except (Corrupt, NotFound, WrongVersion) as e:
                problems.append(str(e))

    run_async(work)
    for problem in problems:
        warn_printable(problem)
    if found:
        output.print_backups(found, "complete", as_json=as_json)
    if problems:
        click.get_current_context().exit(1)


@backup.command()
@cluster_option
@json_option
@from_option
@identity_option
@click.option(
    "--at",
    metavar="BACKUP|TIME",
    help="Check only what `dfs backup restore --at` would read. [default: all backups]",
)
@click.argument("policy", shell_complete=policy_names)
def check(
    cluster_path: str | None,
    as_json: bool,
    target: str | None,
    identity_files: tuple[Path, ...],
    at: str | None,
    policy: str,
) -> None:
    """Read the stored backups of POLICY and verify them.

    Encrypted backups are verified by their checksums, and with --identity they are decrypted
    too. With --from, the command needs no cluster. The exit status is 1 if a backup is
    damaged or cannot be verified, if there is none, or if the newest backup is partial or
    incomplete.

    Damaged backups are marked in the target, so that no run continues their chain. Without
    --from, the result also raises or ends BACKUP_DAMAGED, and damage in the newest chain fails
    the policy until its next run.
    """
    from dfs.admin.backups.age import AgeIdentities
    from dfs.admin.backups.checking import check_and_mark
    from dfs.admin.backups.contents import ByteProgress
    from dfs.admin.backups.inspection import select_chain
    from dfs.admin.backups.rebuilding import load_catalog
    from dfs.base.clock import SystemClock
    from dfs.cli.display.progress import ProgressMeter

    identities = AgeIdentities(identity_files)
    lost_catalogs = list[str]()
    unverified: list[StoredBackup] = []

    async def work() -> "tuple[list[BackupVerdict], Chain]":
        store = await policy_store(cluster_path, target, policy)
        catalog = await load_catalog(store, identities, lost_catalogs.append)
        chosen = select_chain(catalog, at, SystemClock().time_ns())
        chains = catalog.chains if at is None else (chosen,)
        with ProgressMeter("check") as meter:
            progress = ByteProgress(meter.expect, meter.done)
            verdicts = await check_and_mark(
                store, catalog, chains, identities, warn_printable, progress, unverified.append
            )
        return verdicts, catalog.chains[-1]

    verdicts, newest = run_async(work)
    output.print_backups(
        {policy: verdicts}, "complete" if unverified else "verified", as_json=as_json
    )
    if target is None:
        _with_runner(cluster_path, lambda runner, _: _report_check(runner, policy, verdicts))
    if not (damaged := [verdict.backup.id for verdict in verdicts if verdict.problem]):
        if lost_catalogs:
            raise Corrupt(f"{lost_catalogs[0]}: the next `dfs backup run` of {policy} rebuilds it")
        if unverified:
            raise Forbidden(
                f"backup {unverified[0].name} is not verified, because it is encrypted and has lost"
                " its checksum with the catalog: give --identity FILE"
            )
        if verdicts[-1].backup.failed_volumes or verdicts[-1].backup.lost:
            raise NotFound(
                f"backup {verdicts[-1].backup.name} is incomplete: remove the cause that"
                f" `dfs backup list` shows, and run `dfs backup run {policy}`"
            )
        return
    advice = "; the newest chain does not depend on the damaged data"
    if any(stored.id in damaged for stored in newest):
        advice = f", and begin a new chain with `dfs backup run --full {policy}`"
    raise Corrupt(
        f"{count(len(damaged), 'backup')} of policy {policy} cannot be restored in full: check the"
        f" target's storage{advice}"
    )


async def _report_check(
    runner: "BackupRunner", policy: str, verdicts: "list[BackupVerdict]"
) -> None:
    """Wait for a run in progress, which would overwrite the result, and record the result."""
    import trio

    for attempt in itertools.count():
        try:
            await runner.report_check(policy, verdicts)
        except InUse:
            if not attempt:
                warn(f"waiting for the current run of policy {policy}, to record the result")
            await trio.sleep(1)
        else:
            return


backup.add_command(restore)
backup.add_command(claims)
backup.add_command(fill_claims)

"""Each machine pushes to its own branch of one git repository."""

from pathlib import Path

from dfs.system.vfs import pathcheck
from tests.nemesis.history import Kind, Ledger, Operation, acknowledged, read_history
from tests.nemesis.programs.workplace import SHARERS, Rounds, Workplace, sync_directory
from tests.support.rig.commands import run

BARE = "repo.git"


def prepare(root: Path) -> None:
    run("git", "init", "-q", "--bare", "--template=", root / BARE)
    run("git", "-C", root / BARE, "config", "core.fsync", "all")
    run("git", "-C", root / BARE, "config", "receive.autogc", "false")


def push(place: Workplace) -> Rounds:
    ledger = place.ledger
    branch = ledger.machine
    work = place.home / ledger.new_id()
    heads = place.mount / BARE / "refs/heads"
    git = ("git", "-C", work, "-c", "user.name=test", "-c", "user.email=test@example.org")
    run("git", "init", "-q", work)
    (heads / f"{branch}.lock").unlink(missing_ok=True)  # A crash of git leaves this file.
    while True:
        sync_directory(heads)  # A crash could still undo a failed push that this mount shows.
        _read_branch(ledger, place.mount, branch)
        (work / f"f{place.random.randrange(5)}").write_bytes(place.random.randbytes(6000))
        run(*git, "add", ".")
        run(*git, "commit", "-qm", ledger.new_id())
        commit = run(*git, "rev-parse", "HEAD").stdout.strip()
        with ledger.record("git", Kind.WRITE, branch, commit):
            run(*git, "push", "-qf", place.mount / BARE, f"HEAD:refs/heads/{branch}", timeout=None)
            sync_directory(heads)
        yield 15


def _read_branch(ledger: Ledger, root: Path, branch: str) -> Operation:
    head = root / BARE / "refs/heads" / branch
    with ledger.record("git", Kind.READ, branch) as read:
        read.value = head.read_text().strip() if pathcheck.exists(head) else None
        head.parent.stat()  # If the mount has ended, a missing file means nothing.
    return read


def audit(ledger: Ledger, root: Path) -> None:
    began = min(_read_branch(ledger, root, branch).start for branch in SHARERS)
    writes = acknowledged(read_history(ledger.directory), Kind.WRITE)
    pushed = [write.value for write in writes if write.workload == "git" and write.end < began]
    run("git", "-C", root / BARE, "fsck", "--full", *pushed, timeout=600)

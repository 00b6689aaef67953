"""Real programs that share a volume through several mounts, and the checks of their data.

    python sharing_programs.py KIND MOUNT TAG WORK_DIRECTORY

A program repeats its step until it fails or the file WORK_DIRECTORY/stop exists. It appends each
success to WORK_DIRECTORY/KIND-TAG.done, outside the volume. The checks know nothing of dfs.
"""

import contextlib
import itertools
import mailbox
import os
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

PAUSE = 1.0  # seconds between steps; a push takes hundreds of calls, which must get their turn
GIT_ENVIRONMENT = {
    "GIT_CONFIG_GLOBAL": "/dev/null",
    "GIT_CONFIG_SYSTEM": "/dev/null",
    **{f"GIT_{role}_NAME": "test" for role in ("AUTHOR", "COMMITTER")},
    **{f"GIT_{role}_EMAIL": "test@example.com" for role in ("AUTHOR", "COMMITTER")},
}


def git(*words):
    command = ["git", *map(str, words)]
    done = subprocess.run(
        command, env=os.environ | GIT_ENVIRONMENT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


def sync_directory(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class Database:
    """SQLite with its defaults, on a connection that stays open."""

    def prepare(self, top):
        with contextlib.closing(sqlite3.connect(top / "orders.db")) as connection:
            connection.execute(
                "create table orders(id integer primary key, item text unique, text)"
            )

    def steps(self, top, tag, _work):
        connection = sqlite3.connect(top / "orders.db", timeout=300, isolation_level=None)
        for n in itertools.count():
            item = f"{tag}-{n}"
            try:
                connection.execute("insert into orders(item, text) values(?, ?)", (item, "x" * 500))
            except sqlite3.Error as e:
                e.add_note(e.sqlite_errorname)  # "disk I/O error" does not say which call failed.
                raise
            yield item

    def check(self, top, done, crashed):
        with contextlib.closing(sqlite3.connect(top / "orders.db", timeout=300)) as connection:
            assert connection.execute("pragma integrity_check").fetchall() == [("ok",)]
            found = {item for (item,) in connection.execute("select item from orders not indexed")}
        for tag, items in done.items():
            # SQLite does not sync the removal of its journal, so a crash can undo the last commit.
            assert set(items[:-1] if tag in crashed else items) <= found


class Repository:
    """Each program pushes to a branch of its own in one bare repository."""

    def prepare(self, top):
        git("init", "-q", "--bare", "--template=", top / "repository.git")

    def steps(self, top, tag, work):
        clone = work / f"clone-{tag}"
        git("init", "-q", "--template=", "-b", tag, clone)
        for n in itertools.count():
            (clone / f"file{n}").write_text(f"{tag} {n}")
            git("-C", clone, "add", ".")
            git("-C", clone, "commit", "-qm", f"{tag}-{n}")
            git("-C", clone, "push", "-q", top / "repository.git", tag)
            yield f"{tag}-{n}"

    def check(self, top, done, crashed):
        repository = top / "repository.git"
        git("-C", repository, "fsck", "--full", "--strict", "--no-dangling")
        found = set(git("-C", repository, "log", "--branches", "--format=%s").split())
        for tag, commits in done.items():
            assert tag in crashed or set(commits) <= found  # git syncs no loose object or branch.


class Mail:
    """Each program delivers to a maildir, and moves any new message to `cur`."""

    def prepare(self, top):
        mailbox.Maildir(top / "mail")

    def steps(self, top, tag, _work):
        box = mailbox.Maildir(top / "mail", create=False)
        for n in itertools.count():
            box.add(f"Subject: {tag}-{n}\n\n{f'{tag}-{n} ' * 200}\n")
            sync_directory(top / "mail/new")
            yield f"{tag}-{n}"
            for name in os.listdir(top / "mail/new")[:2]:
                with contextlib.suppress(FileNotFoundError):
                    os.rename(top / "mail/new" / name, top / "mail/cur" / f"{name}:2,S")

    def check(self, top, done, _crashed):
        found = Counter()
        for message in mailbox.Maildir(top / "mail", create=False):
            assert message.get_payload() == f"{message['Subject']} " * 200 + "\n"
            found[message["Subject"]] += 1
        assert set(found.values()) == {1}
        assert set(itertools.chain(*done.values())) <= found.keys()


class JobQueue:
    """Each program adds jobs, and takes the oldest by renaming it to a name that all of them use."""

    def prepare(self, top):
        (top / "jobs").mkdir()

    def steps(self, top, tag, _work):
        jobs = top / "jobs"
        for n in itertools.count():
            job = f"{time.monotonic_ns():020}-{tag}-{n}"
            with open(jobs / f"{job}.new", "x") as file:
                file.write(job)
                file.flush()
                os.rename(jobs / f"{job}.new", jobs / f"{job}.ready")
            sync_directory(jobs)
            yield f"added:{job}"
            for ready in sorted(jobs.glob("*.ready"))[:1]:
                try:
                    os.rename(ready, ready.with_suffix(".running"))
                except FileNotFoundError:
                    continue
                sync_directory(jobs)
                yield f"took:{ready.stem}"

    def check(self, top, done, _crashed):
        events = Counter(itertools.chain(*done.values()))
        assert set(events.values()) == {1}, "a job has two owners"
        published = [path for path in (top / "jobs").iterdir() if path.suffix != ".new"]
        assert [path.read_text() for path in published] == [path.stem for path in published]
        states = {path.stem: path.suffix for path in published}
        assert len(states) == len(published)
        for event in events:
            what, job = event.split(":")
            assert states.get(job) in ((".running",) if what == "took" else (".ready", ".running"))


PROGRAMS = {"sqlite": Database(), "git": Repository(), "maildir": Mail(), "queue": JobQueue()}


def successes(work, kind):
    """What the programs of a kind have reported as done, by their tags."""
    files = work.glob(f"{kind}-*.done")
    return {file.stem.removeprefix(f"{kind}-"): file.read_text().split() for file in files}


def main(kind, mount, tag, work):
    work = Path(work)
    with open(work / f"{kind}-{tag}.done", "a", buffering=1) as record:
        for success in PROGRAMS[kind].steps(Path(mount), tag, work):
            print(success, file=record)
            if (work / "stop").exists():
                return
            time.sleep(PAUSE)


if __name__ == "__main__":
    main(*sys.argv[1:])

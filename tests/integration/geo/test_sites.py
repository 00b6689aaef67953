"""Two real sites: what programs find after a partition, and the commands that show conflicts."""

import contextlib
import os
import re
import subprocess
from functools import partial

import pytest

from tests.support.clusters.geoclusters import (
    GEO_TIMEOUT,
    contents,
    linked,
    untagged,
    wait_for_equal,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount


def test_a_change_travels_to_a_site_and_on_to_its_mirror(seoul, busan):
    """The one test of the default tier. Busan's mirror is a second volume in Seoul."""
    files = {"large": os.urandom(300_000)}
    with linked("site", seoul, busan, files) as volume, busan.mounted(volume) as top:
        busan.dfs("mirror", "add", volume, "spare", "--to", seoul.dir, "--remote-volume", "spare")
        assert contents(top) == files
        seoul.dfs("site", "pause", volume)
        (top / "note").write_bytes(b"from Busan")
        seoul.write(volume, {"note": b"from Seoul"})
        seoul.sync(volume)
        wait_for_equal(
            partial(contents, top),
            files | {"note": b"from Seoul", "note.conflict-busan": b"from Busan"},
        )
        busan.dfs("conflicts", volume, "--keep", "busan")
        busan.wait("mirror", volume)
        assert seoul.read("spare") == files | {"note": b"from Busan"}
        assert "read-only mirror of busan" in seoul.refused("rm", "spare:/note")
        assert "source busan is running and writable" in seoul.refused("mirror", "promote", "spare")
        seoul.dfs("mirror", "promote", "--force", "spare")
        seoul.dfs("rm", "spare:/note")
        seoul.dfs("mirror", "remove", "spare")
        busan.dfs("mirror", "remove", volume)


class SharedDirectory:
    """A directory of one test, `here` in a mount in Seoul and `there` in a mount in Busan."""

    def __init__(self, seoul, busan, volume, here, there):
        self.busan = busan
        self.seoul, self.volume, self.here, self.there = seoul, volume, here, there
        self.path = f"/{here.name}"

    @contextlib.contextmanager
    def partition(self, *, pause_busan=True):
        """Both sites have the same files before the block, and exchange nothing during it."""
        self.seoul.wait("site", self.volume)
        wait_until(self.there.exists, GEO_TIMEOUT, "the directory is in Busan")
        self.expect(contents(self.here))
        # Both sites pause, commit and capture. Otherwise one could offer a state from the middle
        # of the block, such as a directory that rsync has not given its final mode yet.
        paused = (self.busan, self.seoul) if pause_busan else (self.seoul,)
        for site in paused:
            site.dfs("site", "pause", self.volume)
        try:
            yield
            run("sync", self.here.parent, self.there.parent)
            for site in paused:
                site.wait_for_capture(self.volume)
        finally:
            for site in paused:
                site.dfs("site", "resume", self.volume)
        self.seoul.sync(self.volume)

    def expect(self, files):
        """Wait until both sites have exactly these files."""
        for top in (self.here, self.there):
            wait_for_equal(partial(contents, top), files)


@pytest.fixture(scope="module")
def mounts(seoul, busan):
    with (
        linked("site", seoul, busan) as volume,
        seoul.mounted(volume) as here,
        busan.mounted(volume) as there,
    ):
        seoul.dfs("site", "policy", volume, "*.united=union")
        policy = [{"pattern": "*.united", "action": "union"}]
        wait_until(
            lambda: busan.json("site", "policy", volume) == policy, GEO_TIMEOUT, "the policy"
        )
        yield volume, here, there


@pytest.fixture
def shared(seoul, busan, mounts, tmp_path):
    volume, here, there = mounts
    (here / tmp_path.name).mkdir()
    return SharedDirectory(seoul, busan, volume, here / tmp_path.name, there / tmp_path.name)


def run(*command, **kw):
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=GEO_TIMEOUT, check=False, **kw
    )
    assert done.returncode == 0, done
    return done.stdout.strip()


def save(path, content):
    """Write a temporary file, and rename it over the original."""
    with open(temporary := path.with_suffix(".tmp"), "wb", buffering=0) as file:
        file.write(content)
        os.fsync(file.fileno())
    temporary.rename(path)


def save_with_backup(path, content):
    """Rename the original away, write a new file and delete the original, as Vim does."""
    backup = path.rename(f"{path}~")
    path.write_bytes(content)
    backup.unlink()


@pytest.mark.full
def test_an_editor_leaves_the_last_save_of_each_site(shared):
    for name in ("report", "letter", "alone"):
        save(shared.here / name, b"draft")
    with shared.partition():
        for i in range(3):
            save(shared.here / "report", b"Seoul %d\n" % i * 3000)
            save(shared.there / "report", b"Busan %d\n" % i * 2000)
            save_with_backup(shared.there / "letter", b"Busan %d" % i)
            save_with_backup(shared.here / "letter", b"Seoul %d" % i)
            save(shared.there / "alone", b"Busan %d" % i)
    shared.expect(
        {
            "report": b"Busan 2\n" * 2000,
            "report.conflict-seoul": b"Seoul 2\n" * 3000,
            "letter": b"Seoul 2",
            "letter.conflict-busan": b"Busan 2",
            "alone": b"Busan 2",
        }
    )


@pytest.mark.full
def test_rsync_unites_two_trees(shared, tmp_path):
    equal = {"a/b/small": b"equal", "a/large": os.urandom(1 << 20), "a/empty": b""}
    trees = {
        "seoul": equal | {"a/differs": b"Seoul", "a/b/seoul": b"s"},
        "busan": equal | {"a/differs": b"Busan", "a/b/busan": b"b", "old/new": b"n"},
    }
    for site, files in trees.items():
        for name, content in files.items():
            (tmp_path / site / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / site / name).write_bytes(content)
    (shared.here / "old").mkdir()
    (shared.here / "old/stale").write_bytes(b"stale")
    with shared.partition():
        run("rsync", "-a", "--delete", f"{tmp_path}/seoul/", shared.here)
        run("rsync", "-a", f"{tmp_path}/busan/", shared.there)
    shared.expect(trees["seoul"] | trees["busan"] | {"a/differs.conflict-seoul": b"Seoul"})


def git(where, *args):
    env = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    return run(
        "git", "-c", "user.name=A", "-c", "user.email=a@example", "-C", where, *args, env=env
    )


def branches(repository):
    listed = git(repository, "for-each-ref", "--format=%(refname:short) %(objectname)")
    return {untagged(name): commit for name, commit in map(str.split, listed.splitlines())}


@pytest.mark.full
def test_two_pushes_to_one_branch_leave_a_second_branch(shared, tmp_path):
    def push(repository, name):
        (tmp_path / name).write_text(name)
        (tmp_path / "equal").write_text(f"both sites push this object: {name != 'base'}")
        git(tmp_path, "add", ".")
        git(tmp_path, "commit", "-m", name)
        git(tmp_path, "push", repository, "main")
        return git(tmp_path, "rev-parse", "HEAD")

    git(shared.here, "init", "--bare", "--template=", "-b", "main")
    git(tmp_path, "init", "-b", "main")
    base = push(shared.here, "base")
    with shared.partition():
        earlier = push(shared.here, "seoul")
        git(tmp_path, "reset", "--hard", base)
        later = push(shared.there, "busan")
    for top in (shared.here, shared.there):
        wait_for_equal(partial(branches, top), {"main": later, "main.conflict-seoul": earlier})
        git(top, "fsck", "--strict")
    (copy,) = shared.there.rglob("*.conflict-*")
    git(tmp_path, "pull", "--no-rebase", "--no-edit", shared.there, copy.name)
    git(tmp_path, "push", shared.there, "main", f":{copy.name}")
    shared.seoul.sync(shared.volume)
    wait_for_equal(partial(branches, shared.here), {"main": git(tmp_path, "rev-parse", "HEAD")})
    files = git(shared.here, "ls-tree", "--name-only", "main").split()
    assert files == ["base", "busan", "equal", "seoul"]


def append(path, lines):
    with open(path, "ab") as file:
        file.write(lines)


def sorted_lines(top):
    return {name: sorted(content.split()) for name, content in contents(top).items()}


@pytest.mark.full
def test_a_log_is_split_by_default_and_united_by_policy(shared):
    names = "log", "log.united"
    for name in names:
        append(shared.here / name, b"old\n")
    with shared.partition():
        for name in names:
            append(shared.here / name, b"seoul\nboth\n")
            append(shared.there / name, b"busan\nboth\n")
    wait_for_equal(
        partial(sorted_lines, shared.here),
        {
            "log": [b"both", b"busan", b"old"],
            "log.conflict-seoul": [b"both", b"old", b"seoul"],
            "log.united": [b"both", b"busan", b"old", b"seoul"],
        },
    )
    files = contents(shared.here)
    assert all(content.startswith(b"old\n") for content in files.values())
    shared.expect(files)


@pytest.mark.full
def test_a_writer_with_an_open_descriptor_follows_its_lines(shared):
    names, tops = ("log", "log.united"), {b"seoul": shared.here, b"busan": shared.there}

    def log(number):
        for site, file in writers:
            file.write(b"%s%d\n" % (site, number))
            os.fsync(file.fileno())

    def expect(*numbers):
        ours, theirs = ([b"%s%d" % (site, n) for n in numbers] for site in tops)
        wanted = {
            "log": [*theirs, b"old"],
            "log.conflict-seoul": [b"old", *ours],
            "log.united": [*theirs, b"old", *ours],
        }
        for top in tops.values():
            wait_for_equal(partial(sorted_lines, top), wanted)

    for name in names:
        append(shared.here / name, b"old\n")
    with contextlib.ExitStack() as stack:
        with shared.partition():
            writers = [
                (site, stack.enter_context(open(top / name, "ab", buffering=0)))
                for site, top in tops.items()
                for name in names
            ]
            log(1)
        expect(1)
        log(2)
        expect(1, 2)


@pytest.mark.full
def test_conflicts_are_listed_and_resolved(shared, seoul, busan):
    ours, theirs = b"Seoul", b"Busan, later"
    names = [f"{how}.txt" for how in ("both", "busan", "mv", "newest", "rm", "seoul")]
    for name in names:
        (shared.here / name).write_bytes(b"draft")
    with shared.partition():
        for name in names:
            (shared.here / name).write_bytes(ours)
            (shared.there / name).write_bytes(theirs)
    shared.expect(dict.fromkeys(names, theirs) | {f"{n}.conflict-seoul": ours for n in names})
    copies = {name: next(shared.here.glob(f"{name}.conflict-*")).name for name in names}

    def version(name, site):
        info = (shared.here / name).stat()
        facts = {"mtime": info.st_mtime_ns, "size": info.st_size, "is_dir": False}
        return {"path": f"{shared.path}/{name}", "site": site} | facts

    def command(name=""):
        return "conflicts", shared.volume, f"{shared.path}/{name}"

    assert busan.json(*command()) == [
        {"path": f"{shared.path}/{n}", "versions": [version(n, "busan"), version(copy, "seoul")]}
        for n, copy in copies.items()
    ]
    assert re.fullmatch(
        rf"{shared.path}/rm.txt\n  busan .* 12 B +rm.txt\n  seoul .* 5 B +{copies['rm.txt']}\n",
        seoul.dfs(*command("rm.txt")).stdout,
    )
    assert seoul.json("site", "status", shared.volume, check=False)["conflicts"] >= len(names)
    assert "keep one of busan, seoul" in seoul.refused(*command("rm.txt"), "--keep", "daegu")
    for site, keep, authors in (
        (seoul, "busan", ["busan"]),
        (busan, "seoul", ["seoul"]),
        (seoul, "newest", ["busan"]),
        (busan, "both", ["busan", "seoul"]),
    ):
        (resolved,) = site.json(*command(f"{keep}.txt"), "--keep", keep)
        assert [kept["site"] for kept in resolved["versions"]] == authors
    (shared.here / copies["rm.txt"]).unlink()
    (shared.there / copies["mv.txt"]).rename(shared.there / "mv.txt")
    shared.expect(
        dict.fromkeys(names, theirs)
        | dict.fromkeys(["both.seoul.txt", "mv.txt", "seoul.txt"], ours)
    )
    assert seoul.json(*command()) == []


@pytest.mark.full
def test_the_status_is_available_as_json(shared, seoul, busan):
    with shared.partition(pause_busan=False):
        (shared.there / "file").write_bytes(os.urandom(100_000))
        assert seoul.json("site", "status", shared.volume)["paused"] is True
        busan.wait_for_status("site", shared.volume, "^seoul: .*paused")
        done = busan.json("site", "status", shared.volume, check=False)
        assert "paused" in done["peers"][0]["error"]
    seoul.wait_for_status("site", shared.volume)
    status = seoul.json("site", "status", shared.volume)
    (peer,) = status.pop("peers")
    assert all(status.pop(field) >= 0 for field in ("conflicts", "pending_files"))
    healthy = {"role": "site", "error": None}
    assert status == healthy | {"volume": shared.volume, "name": "seoul", "paused": False}
    assert all(peer.pop(field) >= 0 for field in ("last_contact", "receive_lag", "send_lag"))
    assert peer.pop("fetched_bytes") >= 100_000
    assert peer.pop("last_change") >= (shared.there / "file").stat().st_mtime_ns
    assert peer == healthy | {"name": "busan", "direct": True}


def test_the_advice_for_a_rollback_restores_all_sites(seoul, busan):
    good = {"kept": b"kept", "changed": b"good", "removed": os.urandom(300_000)}
    with linked("site", seoul, busan, good) as volume:
        seoul.dfs("snapshot", "create", volume, "NAME")
        seoul.write(volume, {"changed": b"evil", "added": b"evil"})
        seoul.dfs("rm", f"{volume}:/removed")
        seoul.wait("site", volume)
        refusals = (
            seoul.dfs("snapshot", "rollback", volume, "NAME", check=False),
            seoul.dfs("restore", f"{volume}:/", "--at", "NAME", check=False),
        )
        first, second = (re.findall(r"`dfs (sync .*?)`", done.stderr) for done in refusals)
        assert first == second == [f"sync --at NAME --delete {volume}:/ {volume}:/"]
        seoul.dfs(*first[0].split())
        seoul.wait("site", volume)
        assert seoul.read(volume) == busan.read(volume) == good

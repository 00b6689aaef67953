"""A `flock` on a directory keeps out the holders on other mounts."""

import json
import os
import select
import signal
import subprocess
import sys
import time

import pytest

from tests.mount.survivingmount import Mount
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]

VOLUME = "dirlocks"
QUIET = 0.7  # seconds without an answer, after which a program counts as waiting
PROGRAM = """
import errno, os, sys
from fcntl import LOCK_EX, LOCK_SH, LOCK_UN, flock
from pathlib import Path
top = Path(sys.argv[1])
d = os.open(top, os.O_RDONLY)
for line in sys.stdin:
    answer = "ok"
    try:
        exec(line)
    except OSError as error:
        answer = errno.errorcode[error.errno]
    print(answer, flush=True)
"""
TOUCH = "(top / 'file').write_text('x')"
READ = "(top / 'file').read_text()"


class Program:
    """Has a directory open as `d`, and executes statements."""

    def __init__(self, directory):
        command = [sys.executable, "-S", "-c", PROGRAM, directory]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(command, bufsize=0, start_new_session=True, **pipes)
        self.do("pass")

    def send(self, statement):
        self.process.stdin.write(statement.encode() + b"\n")

    def answer(self, timeout=60):
        if not select.select([self.process.stdout], [], [], timeout)[0]:
            return None
        return self.process.stdout.readline().decode().strip()

    def do(self, statement):
        self.send(statement)
        assert self.answer() == "ok"

    def waits_for(self, statement):
        self.send(statement)
        assert self.answer(QUIET) is None

    def end(self):
        self.process.stdin.close()
        self.process.stdout.close()
        self.process.kill()
        self.process.wait(60)


@pytest.fixture
def start():
    programs = []

    def start(directory):
        programs.append(Program(directory))
        return programs[-1]

    yield start
    for program in programs:
        program.end()


@pytest.fixture
def pair(sides, request):
    one, two = (sides.mount(VOLUME, which=n) / request.node.name for n in (0, 1))
    (one / "sub").mkdir(parents=True)
    (one / "file").write_text("0")
    return one, two


def holder(start, directory, mode="LOCK_EX"):
    program = start(directory)
    program.do(f"flock(d, {mode}); {READ}")
    return program


def cluster_locks(sides, volume=VOLUME):
    return json.loads(sides.cluster.dfs("locks", volume, "--json").stdout)["locks"]


@pytest.mark.parametrize(
    "work",
    [
        READ,
        "(top / 'sub/new').mkdir()",
        "os.open('new', os.O_CREAT | os.O_WRONLY, dir_fd=d)",
        "os.write(appending, b'x')",
        "os.ftruncate(appending, 0)",
        "os.listdir(d); os.unlink('file', dir_fd=d)",
    ],
    ids=["read", "mkdir", "create", "write", "truncate", "after-listing"],
)
def test_a_second_holder_waits_for_an_unlock_without_a_close(pair, start, work):
    first = holder(start, pair[0])
    second = start(pair[1])
    second.do("appending = os.open(top / 'file', os.O_WRONLY | os.O_APPEND)")
    second.waits_for(f"flock(d, LOCK_EX); {work}")
    assert (pair[1] / "file").read_text() == "0"  # Other programs continue.
    first.do("flock(d, LOCK_UN)")
    assert second.answer() == "ok"


@pytest.mark.parametrize("option", ["-x", "-o"], ids=["inherited", "only-in-the-parent"])
def test_commands_under_flock_lose_no_update(pair, option):
    add = 'n=$(cat "$0/file"); sleep 0.02; echo $((n + 1)) > "$0/file"'
    loop = f"""for i in $(seq 10); do flock {option} "$0" sh -ec '{add}' "$0"; done"""
    shells = [subprocess.Popen(["sh", "-ec", loop, path]) for path in pair]
    assert [shell.wait(120) for shell in shells] == [0, 0]
    assert (pair[0] / "file").read_text() == "20\n"


def test_shared_holders_work_together_and_keep_an_exclusive_one_out(pair, start):
    first, second = (holder(start, path, "LOCK_SH") for path in pair)
    second.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
    first.end()
    assert second.answer() == "ok"
    start(pair[0]).waits_for(f"flock(d, LOCK_SH); {READ}")


def test_a_lock_long_after_the_open_is_found_by_the_next_request(pair, start):
    second = start(pair[1])
    holder(start, pair[0])
    second.do("time = __import__('time'); time.sleep(1.5)")
    # These requests outnumber `FIRST_CHECKS`, and stay below `BURST` however fast the machine is.
    second.waits_for(f"[{TOUCH} for _ in range(10)]; flock(d, LOCK_EX); (top / 'new').mkdir()")
    time.sleep(1)
    assert not (pair[0] / "new").exists()


def test_a_holder_that_sends_no_request_has_the_lock(sides, pair, start):
    start(pair[0]).do("flock(d, LOCK_EX)")
    path = f"/{pair[0].name}"
    wait_until(lambda: [each for each in cluster_locks(sides) if each["path"] == path])
    start(pair[1]).waits_for(f"flock(d, LOCK_EX); {TOUCH}")


@pytest.mark.parametrize("is_first", [True, False])
def test_a_daemon_holds_the_lock_of_its_ended_parent(pair, start, is_first):
    other = None if is_first else holder(start, pair[1])
    daemon = start(pair[0])
    daemon.do("flock(d, LOCK_EX); os.fork() and os._exit(0)")
    daemon.process.wait(60)
    if is_first:
        daemon.do(TOUCH)
        other = start(pair[1])
        other.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
        daemon.do("flock(d, LOCK_UN)")
        assert other.answer() == "ok"
    else:
        daemon.waits_for(TOUCH)
        other.end()
        assert daemon.answer() == "ok"


def test_a_process_with_the_directory_open_on_both_mounts_is_kept_out(pair, start):
    first = holder(start, pair[0])
    second = start(pair[1])
    second.do(f"os.close(d); d = os.open(top, 0); other = os.open({str(pair[0])!r}, 0); {READ}")
    second.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
    first.end()
    assert second.answer() == "ok"


def test_a_holder_on_a_read_only_mount_keeps_a_writer_out(sides, pair, start):
    reader = holder(start, sides.mount(VOLUME, "--read-only") / pair[0].name, "LOCK_SH")
    writer = start(pair[0])
    writer.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
    reader.end()
    assert writer.answer() == "ok"


def test_the_root_of_a_subdirectory_mount_can_be_locked(sides, pair, start, tmp_path):
    holder(start, pair[0])
    where = sides.cluster.mount(f"{VOLUME}:/{pair[0].name}", tmp_path / "part")
    second = start(where)
    try:
        second.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
    finally:
        second.end()
        sides.cluster.umount(where)


def test_the_next_holder_reads_the_unsynced_writes_through_an_open_file(pair, start):
    first, second = map(start, pair)
    for program in (first, second):
        program.do("f = os.open(top / 'file', os.O_RDWR); os.pread(f, 9, 0)")
    first.do("flock(d, LOCK_EX); os.pwrite(f, b'1', 0)")
    second.do("os.pwrite(f, b'0', 5)")  # The kernel asks before the next read.
    second.waits_for("flock(d, LOCK_EX); answer = os.pread(f, 9, 0)")
    first.do("os.pwrite(f, b'1234567', 0); flock(d, LOCK_UN)")
    assert second.answer() == "b'1234567'"


def test_the_next_holder_reads_what_was_written_through_a_mapping(pair, start):
    first = holder(start, pair[0])
    first.do("import mmap; m = mmap.mmap(os.open(top / 'file', os.O_RDWR), 1); m[0:1] = b'7'")
    second = start(pair[1])
    second.waits_for(f"flock(d, LOCK_EX); answer = {READ}")
    first.do("flock(d, LOCK_UN)")
    assert second.answer() == "7"


def test_a_write_after_a_cached_read_does_not_undo_the_previous_holder(pair, start):
    first, second = map(start, pair)
    first.do(f"f = os.open(top / 'file', os.O_RDWR); flock(d, LOCK_EX); {READ}")
    add = "os.pwrite(f, b'%d' % (int(os.pread(f, 1, 0)) + 1), 0)"
    opening = "f = os.open(top / 'file', os.O_RDWR); os.pread(f, 1, 0)"
    second.waits_for(f"{opening}; flock(d, LOCK_EX); {add}")
    first.do(f"{add}; flock(d, LOCK_UN)")
    answer = second.answer()
    if answer != "ok":
        assert answer == "ENOLCK"
        second.do(add)
    second.do("os.close(f)")
    assert (pair[0] / "file").read_text() == "2"


def test_a_waiting_holder_can_be_killed(pair, start):
    holder(start, pair[0])
    second = start(pair[1])
    second.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
    second.process.terminate()
    assert second.process.wait(20) == -signal.SIGTERM  # before the request would fail by itself
    assert (pair[0] / "file").read_text() == "0"


def test_a_holder_gets_errors_in_the_end_and_continues_once_the_lock_is_free(pair, start):
    first = holder(start, pair[0])
    second = start(pair[1])
    second.send(f"flock(d, LOCK_EX); {TOUCH}")
    assert second.answer() == "ENOLCK"
    assert (pair[0] / "file").read_text() == "0"
    first.end()
    wait_until(lambda: second.send(TOUCH) or second.answer() == "ok")


@pytest.mark.kernel_transport("--survive needs it")
def test_locks_outlast_a_replaced_mount_process(sides, start):
    mount = Mount(sides, "dirlocks-survive")
    other = sides.mount("dirlocks-survive")
    (other / "file").write_text("0")
    first, late = holder(start, mount.where), start(mount.where)
    second = start(other)
    second.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
    for _ in range(2):
        mount.kill()
        mount.server()
        assert second.answer(QUIET) is None
    first.do("flock(d, LOCK_UN)")
    assert second.answer() == "ok"
    late.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
    second.end()
    assert late.answer() == "ok"


@pytest.mark.kernel_transport("--survive needs it")
def test_the_lock_of_a_dead_mount_passes_on(sides, start):
    mount = Mount(sides, "dirlocks-dead")
    other = sides.mount("dirlocks-dead")
    (other / "file").write_text("0")
    holder(start, mount.where)
    second = start(other)
    server = mount.server()
    os.kill(server, signal.SIGSTOP)
    try:
        second.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
        assert second.answer() == "ok"
    finally:
        os.kill(server, signal.SIGCONT)


def test_a_locked_directory_lives_on_after_another_mount_has_removed_it(pair, start):
    program = start(pair[0] / "sub")
    program.do("flock(d, LOCK_EX); (top.parent / 'file').read_text()")
    (pair[1] / "sub").rmdir()
    assert not (pair[0] / "sub").exists()
    program.do("assert (os.fstat(d).st_nlink, os.listdir(d)) == (0, [])")


def test_a_downgrade_admits_readers_but_no_writer(pair, start):
    first, rival = holder(start, pair[0]), start(pair[1])
    rival.waits_for(f"flock(d, LOCK_EX); {TOUCH}")
    first.do(f"flock(d, LOCK_SH); {READ}")
    assert rival.answer(QUIET) is None
    rival.end()
    holder(start, pair[1], "LOCK_SH")


def test_a_lock_is_found_among_newer_open_directories(pair, start):
    holder(start, pair[0])
    for number in range(6):
        (pair[1] / str(number)).mkdir()
    second = start(pair[1])
    opening = "for n in range(6): os.open(top / str(n), os.O_RDONLY)"
    second.waits_for(f"exec({opening!r}); flock(d, LOCK_EX); {READ}")


def test_holders_that_lock_two_directories_in_one_order_do_not_deadlock(pair, start):
    inner = "flock(os.open(top / 'sub', os.O_RDONLY), LOCK_EX)"
    first, second = holder(start, pair[0]), start(pair[1])
    second.waits_for(f"s = os.open(top / 'sub', 0); flock(d, LOCK_EX); flock(s, LOCK_EX); {READ}")
    first.do(f"{inner}; {TOUCH}")
    first.end()
    assert second.answer() == "ok"


def test_an_unlock_counts_although_a_quiet_daemon_has_inherited_the_descriptor(pair, start):
    script = 'exec 9<"$0"; flock 9; cat "$0/file"; sleep 60 >&- & echo " $!"; sleep 0.3; flock -u 9'
    daemon = int(subprocess.check_output(["bash", "-c", script, pair[0]]).split()[1])
    try:
        holder(start, pair[1])
    finally:
        os.kill(daemon, signal.SIGKILL)

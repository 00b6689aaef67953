"""Block volumes with systemd, cgroup v2 and all capabilities, beside their cluster's daemons."""

import pytest

from tests.guest import image
from tests.guest.machine import Guest
from tests.guest.server import HAND_MOUNT, Server
from tests.guest.writers import Writers

pytestmark = pytest.mark.slow

UNIT = "dfs-mount@disk.service"
UNIT_MOUNT = "/mnt/dfs/disk"
IO_FLUSHER = 0x0018_0000  # PF_MEMALLOC_NOIO and PF_LOCAL_THROTTLE


def set_up(guest):
    Server(guest).create_cluster()
    guest.run(
        "dfs volume create --block 1GiB disk; dfs volume create --block 1GiB --fs-type xfs other\n"
        f"mkdir {HAND_MOUNT}; systemctl enable --now {UNIT}"
    )


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    directory = tmp_path_factory.mktemp("block")
    image.build_server(directory)
    with Guest(directory, memory_mib=768) as guest:
        set_up(guest)
        yield guest


def of_threads(guest, volume, file):
    """Return the lines of a file in /proc for all threads of a volume's image mount."""
    processes = f"$(pgrep -f -- '--volume {volume} .*--image')"
    return guest.run(f"for p in {processes}; do cat /proc/$p/task/*/{file}; done").splitlines()


def flusher_flags(guest, volume):
    stats = of_threads(guest, volume, "stat")
    return {int(line.rpartition(")")[2].split()[6]) & IO_FLUSHER for line in stats}


def press(guest, mount, mib, options=""):
    """Run `files/pressure` in a unit. It may be unkillable, so only its client has a timeout."""
    status, output = guest.attempt(
        "dmesg --clear\n"
        f"timeout 180 systemd-run --pipe --wait -p OOMPolicy=continue {options} pressure {mount} {mib}"
    )
    assert not status, (output, guest.run("echo w >/proc/sysrq-trigger; dmesg | tail -300"))
    victims = guest.run(r"dmesg | grep -oP 'Killed process \d+ \(\K[^)]+'")
    assert set(victims.split()) == {"pressure"}


def test_all_threads_stay_in_the_unit_and_are_flushers_after_an_upgrade(guest):
    before = guest.run("pgrep dfs-serves")
    guest.run(f"systemctl reload {UNIT}")
    guest.wait_for(f"pgrep dfs-serves | grep -vx {before}")
    guest.run(f"touch {UNIT_MOUNT}/upgraded; sync {UNIT_MOUNT}/upgraded")
    assert flusher_flags(guest, "disk") == {IO_FLUSHER}
    assert {line.rpartition("/")[2] for line in of_threads(guest, "disk", "cgroup")} == {UNIT}


def test_pressure_on_the_whole_machine(guest):
    press(guest, UNIT_MOUNT, 96)


def test_pressure_on_a_common_ancestor_of_writer_mount_and_daemons(guest):
    used = int(guest.run("sed -n 's/^anon //p' /sys/fs/cgroup/system.slice/memory.stat"))
    guest.run(f"systemctl set-property --runtime system.slice MemoryMax={used + (128 << 20)}")
    try:
        press(guest, UNIT_MOUNT, 48)
    finally:
        guest.run("systemctl set-property --runtime system.slice MemoryMax=infinity")


def test_pressure_on_a_mount_from_a_limited_shell_without_the_capability(guest):
    guest.run(f"systemctl stop {UNIT}")  # The guest has memory for only one busy mount.
    output = guest.run(
        "systemctl set-property --runtime shell.slice MemoryMax=96M\n"
        "systemd-run --scope --slice=shell setpriv --bounding-set=-sys_resource"
        f" dfs mount other {HAND_MOUNT}"
    )
    assert "cannot set PR_SET_IO_FLUSHER" in output
    assert flusher_flags(guest, "other") == {0}
    assert set(of_threads(guest, "other", "cgroup")) == {"0::/"}
    press(guest, HAND_MOUNT, 48, "--slice=shell")
    press(guest, HAND_MOUNT, 96)
    guest.run(f"systemctl start {UNIT}")


def test_ext4_grows_under_a_writer(guest):
    writers = Writers(guest, "ext4")
    writers.start_service(UNIT_MOUNT, "--sync")
    guest.run("dfs volume set --quota-bytes 2GiB disk")
    guest.wait_for(f"(($(findmnt -nbo SIZE {UNIT_MOUNT}) > 1800 << 20))", 30)
    guest.run(f"fallocate -l 1200M {UNIT_MOUNT}/large; rm {UNIT_MOUNT}/large; pkill -x writer")
    guest.wait_for("! pgrep -x writer")
    writers.check_saved()


def test_a_reboot_loses_no_unsynced_write(guest):
    guest.run(f"mountpoint {HAND_MOUNT} || dfs mount other {HAND_MOUNT}")
    writers = Writers(guest, "ext4,xfs")
    for mount in (UNIT_MOUNT, HAND_MOUNT):
        writers.start_service(mount)
        writers.start_in_session(mount)
    guest.reboot()
    server = Server(guest)
    server.check_units()
    guest.run(f"dfs mount other {HAND_MOUNT}")
    writers.check_saved()
    server.check_shutdown()
    assert "I/O error" not in guest.run("journalctl -q --dmesg --boot=-1 --priority=warning")
    guest.run(f"dfs umount {HAND_MOUNT}; systemctl stop {UNIT}")
    assert guest.run("losetup --list") == ""

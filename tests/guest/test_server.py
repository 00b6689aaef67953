"""The life of one server.  The tests share it, and each fixture sets its part up once."""

import json
from pathlib import Path

import pytest

from dfs.version import VERSION
from tests.guest import image, manual
from tests.guest.machine import Guest
from tests.guest.server import FSTAB_MOUNTS, HAND_MOUNT, UNIT_MOUNT, Server
from tests.guest.writers import Writers

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    directory = tmp_path_factory.mktemp("server")
    image.build_server(directory)
    with Guest(directory) as guest:
        yield guest


@pytest.fixture(scope="module")
def server(guest):
    server = Server(guest)
    server.create_cluster()
    server.mount_with_unit()
    return server


def part(set_up):
    return pytest.fixture(scope="module")(lambda server: set_up(server))


disk = part(Server.add_disk)
fstab = part(Server.mount_with_fstab)
gateway = part(Server.start_gateway)
dashboard = part(Server.start_dashboard)
backups = part(Server.schedule_backups)


def test_the_installation_gives_a_cluster_and_a_mount(guest, server):
    assert f"version {VERSION}" in guest.run("dfs cluster status")
    server.check_units()


def test_systemd_restarts_a_crashed_mount_but_no_fenced_one(guest, server):
    unit = "dfs-mount@db"

    def client():
        return json.loads(guest.run("dfs client list db --json"))[0]["id"]

    def wait_for(setting):
        name, value = setting.split("=")
        guest.wait_for(f"systemctl show --value --property {name} {unit} | grep -x {value}")

    def crash():
        guest.run(f"kill -KILL $(systemctl show --value --property MainPID {unit})")

    guest.run("dfs volume create db; echo DFS_MOUNT_OPTIONS=--exclusive >/etc/dfs/mount-db.env")
    guest.run(f"systemctl start {unit}")
    first = client()
    crash()
    wait_for("NRestarts=1")
    wait_for("ActiveState=active")
    assert client() == first

    guest.run(f"systemctl restart {unit}")
    assert client() != first

    # The mount is dead while another client writes, so only its successor can learn of that.
    program = guest.run("command -v dfs").strip()
    write = f"{program} --cluster /etc/dfs/cluster.json put -f /etc/passwd db:/newer"
    extras = f"/run/systemd/system/{unit}.service.d"
    guest.run(f"mkdir {extras}; printf '[Service]\\nExecStopPost={write}\\n' >{extras}/write.conf")
    guest.run("systemctl daemon-reload")
    crash()
    wait_for("ActiveState=failed")
    wait_for("ExecMainStatus=77")
    guest.run(f"rm -r {extras}; systemctl daemon-reload")
    guest.run(f"systemctl start {unit}; test -e /mnt/dfs/db/newer; systemctl stop {unit}")


@pytest.mark.usefixtures("disk")
def test_a_second_disk_takes_a_share_of_the_data(guest, server):
    assert "node1-disk1" in guest.run("dfs where 'photos:/summer/*'")
    server.follow(manual.CHECK_COPIES)


@pytest.mark.usefixtures("fstab")
def test_fstab_entries_mount_with_their_options(guest, server):
    server.check_mounts()
    assert "Read-only file system" in guest.attempt("touch /mnt/summer/new")[1]


@pytest.mark.usefixtures("gateway")
def test_the_gateway_stores_an_object(server):
    server.check_gateway()


@pytest.mark.usefixtures("dashboard")
def test_the_dashboard_logs_in_and_serves_a_file(server):
    server.check_dashboard()


@pytest.mark.usefixtures("backups")
def test_the_timer_makes_a_backup_that_restores(server):
    server.check_backups()


@pytest.mark.usefixtures("fstab", "gateway", "dashboard", "backups")
def test_all_services_work_after_a_credential_rotation(server):
    server.rotate_credential()
    server.check_services()
    server.check_backups()


@pytest.mark.usefixtures("disk", "fstab", "gateway", "dashboard")
def test_a_power_cut_loses_no_synced_write(guest, server):
    writers = Writers(guest)
    for mount in (UNIT_MOUNT, *FSTAB_MOUNTS):
        writers.start_service(mount, "--sync")
    guest.run("sleep 3; echo unsynced >control")
    guest.cut_power()
    guest.boot()
    server.check_units()
    guest.run("test ! -s control")  # the cut was real
    writers.check_acknowledged()
    server.follow(manual.CHECK_COPIES)
    server.check_services()


@pytest.mark.usefixtures("fstab")
def test_a_power_cut_after_a_copy_and_sync_loses_nothing(guest, server):
    assert guest.run("uname -r").startswith("6.1.")
    mounts = " ".join((UNIT_MOUNT, *FSTAB_MOUNTS))
    copies = f"n=0; for mount in {mounts}; do copy=$mount/copy$((n += 1))"
    guest.run(f"{copies}; cp -r summer $copy; done; sync")
    guest.cut_power()
    guest.boot()
    server.check_units()
    guest.run(f"{copies}; diff -r summer $copy; done")


def test_a_shutdown_in_an_outage_ends_and_the_files_arrive_after_the_boot(guest, server):
    """Neither volume is mounted again, so only the unit `dfs-saved-changes` can apply them."""
    guest.run(
        "dfs volume create unit; systemctl start dfs-mount@unit\n"
        "dfs volume create hand; mkdir /mnt/dfs/hand; dfs mount hand /mnt/dfs/hand"
    )
    each = "for volume in unit hand; do cd /mnt/dfs/$volume"
    guest.run(
        f"{each}; for n in $(seq 40); do echo $n >earlier; sleep 0.03; done; done; sync\n"
        "systemctl stop dfs-metadata@node1\n"
        f"{each}; echo accepted >late; mv earlier renamed; done"
    )
    guest.reboot()
    assert "are saved in" in guest.run("journalctl -q --boot=-1 --unit dfs-mount@unit")
    guest.wait_for("dfs saved-changes list | grep 'no saved changes'", seconds=300)
    server.check_units()
    for volume in "unit", "hand":
        assert guest.run(f"dfs ls {volume}:/").split() == ["late", "renamed"]
        assert guest.run(f"dfs cat {volume}:/late").strip() == "accepted"


@pytest.mark.usefixtures("disk", "fstab", "gateway", "dashboard")
def test_a_reboot_loses_no_unsynced_write(guest, server):
    """Since the power cut, the fstab mounts are systemd's.  The upgrade tests those of `mount -a`."""
    server.mount_by_hand()
    writers = Writers(guest)
    for mount in (UNIT_MOUNT, *FSTAB_MOUNTS, HAND_MOUNT):
        writers.start_service(mount)
        writers.start_in_session(mount)
    guest.reboot()
    server.check_units()
    guest.run(f"rmdir {HAND_MOUNT}; ln -s {UNIT_MOUNT} {HAND_MOUNT}")  # cheaper than a new mount
    writers.check_saved()
    server.check_shutdown()
    server.check_services()


@pytest.mark.usefixtures("fstab")
def test_failed_mounts_refuse_the_writes_of_root(guest, server):
    server.follow(manual.STOP_MOUNT_UNITS)
    server.follow(manual.UNMOUNT_ALL)
    server.check_refuses_writes(UNIT_MOUNT, *FSTAB_MOUNTS)
    # These have never been mounted, because their volume does not exist.
    entry = manual.FSTAB.text().splitlines()[0].replace("photos", "missing")
    guest.run(f"echo '{entry}' >>/etc/fstab; systemctl daemon-reload")
    for unit, path in ("mnt-missing.mount", "/mnt"), ("dfs-mount@missing", "/mnt/dfs"):
        guest.run(f"! systemctl start {unit}")
        server.check_refuses_writes(f"{path}/missing")
    server.follow(manual.RELEASE_MOUNT_POINT)


def test_mounts_keep_the_memory_budget_and_survive_oom_kills(guest, server):
    guest.run("systemctl stop dfs-dashboard dfs-s3 dfs-backup.timer")  # they cost CPU time
    server.follow(manual.START_MOUNT_SERVICE)
    steps = Path(__file__).with_name("memory_steps.py").relative_to(image.ROOT)
    guest.run(f"{image.PYTHON} -u /opt/dfs/{steps}")

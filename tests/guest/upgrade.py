"""A server that was set up by the manual of an earlier release is upgraded by today's manual.

Each release has its own module, so that the guests can run side by side, and a run can continue.
"""

import re
import shlex

import pytest

from dfs.version import VERSION
from tests.guest import image, manual
from tests.guest.machine import Guest
from tests.guest.server import FSTAB_MOUNTS, UNIT_MOUNT, Server
from tests.guest.writers import Writers

LAST_GC_CYCLE = """dfs gc status --json | grep -o '"round": [0-9][0-9]*'"""


class UpgradeTests:
    """A subclass names the RELEASE and its COMMIT."""

    @pytest.fixture(scope="class")
    @classmethod
    def guest(cls, tmp_path_factory):
        directory = tmp_path_factory.mktemp("upgrade")
        image.build_server(directory, cls.COMMIT)
        with Guest(directory) as guest:
            old = Server(guest, cls.COMMIT)
            assert guest.run("dfs --version").startswith(f"dfs {cls.RELEASE}.")
            old.create_cluster()
            if cls.RELEASE == "0.3":  # it needs this on a single machine
                guest.run("dfs cluster bootstrap")
            old.mount_with_unit()
            old.add_disk()
            old.mount_with_fstab()
            old.start_gateway()
            old.start_dashboard()
            old.schedule_backups()
            yield guest

    @pytest.fixture(scope="class")
    @classmethod
    def writers(cls, guest):
        """They keep their files open from before the upgrade until the reboot."""
        writers = Writers(guest)
        writers.start_service(UNIT_MOUNT)
        writers.start_service("/mnt/photos")
        return writers

    @pytest.fixture(scope="class")
    @classmethod
    def server(cls, guest, writers):
        server = Server(guest)
        guest.run(f"mv /opt/dfs /opt/dfs.old; mv {image.NEW_CHECKOUT} /opt/dfs")

        def step(name, *quotes):
            """Take a step of the manual, and then make the daemons load the code of their jobs."""
            for quote in quotes:
                server.follow(quote)
            guest.wait_for("dfs cluster status")
            guest.run(f"dfs snapshot create --sync photos after-{name}")
            before = guest.run(f"{LAST_GC_CYCLE} || true")
            guest.run("dfs gc run")
            guest.wait_for(f'cycle=$({LAST_GC_CYCLE}) && test "$cycle" != {shlex.quote(before)}')

        step("install", manual.UPGRADE_PACKAGE)
        step("metadata", manual.RESTART_METADATA)
        step("chunkserver", manual.RESTART_CHUNKSERVER)
        replaced = guest.run("pgrep -x dfs-serves").split()
        step("mounts", manual.UPGRADE_UNIT_MOUNT, manual.UPGRADE_FSTAB_MOUNT)
        for pid in replaced:
            guest.wait_for(f"test ! -e /proc/{pid}")
        guest.run("umount /mnt/summer /var/lib/postgresql; mount -a")  # these lack `survive`
        step("services", manual.RESTART_SERVICES)
        step("switch", manual.FINISH_UPGRADE)  # It fails while a client runs the old release.
        return server

    def test_all_services_work_after_the_upgrade(self, guest, server):
        status = guest.run("dfs cluster status")
        assert f"version {VERSION}" in status
        assert f"version {self.RELEASE}" not in status
        assert not re.findall(
            r".*(?:Traceback|ImportError).*", guest.run("journalctl -q -u 'dfs-*'")
        )
        server.check_services()
        server.check_backups()

    def test_the_upgraded_units_follow_a_credential_rotation(self, server):
        server.rotate_credential()
        server.check_services()

    def test_the_upgrade_and_the_first_reboot_lose_no_unsynced_write(self, guest, server, writers):
        for mount in (UNIT_MOUNT, *FSTAB_MOUNTS):
            writers.start_in_session(mount)
        guest.reboot()
        server.check_units()
        writers.check_saved()
        server.check_shutdown()
        server.check_services()

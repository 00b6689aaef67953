"""CephFS from Debian's packages: an OSD on each server, one monitor, one MDS and ceph-fuse.

Authentication is off, which spares Ceph some work.  No manager runs, because it serves no I/O.
"""

import os
import uuid
from concurrent.futures import ThreadPoolExecutor

from deployed.system import DISK_BYTES, START_TIMEOUT, DeployedSystem, mount_in_background, on
from systems import shell

from tests.support.waiting import wait_until

CONFIG = """\
[global]
fsid = {fsid}
mon host = {monitor}
ms bind msgr1 = false
auth cluster required = none
auth service required = none
auth client required = none
run dir = {base}
crash dir = {base}
admin socket = {base}/$name.$pid.asok
log file = {base}/$name.log
mon cluster log file = {base}/cluster.log
osd pool default size = 3
"""


class CephFs(DeployedSystem):
    programs = ("ceph", "ceph-mon", "ceph-osd", "ceph-mds", "ceph-fuse")
    packages = "ceph-mon ceph-osd ceph-mds ceph-fuse ceph-common"

    def describe(self):
        version = shell("ceph-osd --version").split()[2]
        return f"{version}, size 3, one MDS, ceph-fuse (not the kernel's client)"

    def start(self, stack):
        self.config = self.base / "ceph.conf"
        self.ceph = on(self.servers[0], f"ceph -c {self.config} --connect-timeout {START_TIMEOUT}")
        self.devices = [self._attach_device(stack, machine) for machine in self.servers]
        self._start_monitor(self.servers[0])
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start_osd, self.servers, self.devices))
        self._start_daemon(self.servers[1], "mds", "a")
        self._wait_for("osd stat", "3 up")
        shell(f"{self.ceph} osd pool create metadata 16")
        shell(f"{self.ceph} osd pool create data 32")
        shell(f"{self.ceph} fs new bench metadata data")
        self._wait_for("mds stat", "up:active")

    def _attach_device(self, stack, machine):
        """Return a disk like the rig's, but raw: BlueStore is deployed without a file system."""
        image = self.base / f"{machine.name}-osd.image"
        shell(f"truncate --size {DISK_BYTES} {image}")
        device = shell(f"losetup --find --show --direct-io=on {image}").strip()
        stack.callback(shell, f"losetup --detach {device}")  # It takes effect when the OSD ends.
        return device

    def _start_monitor(self, machine):
        monitor = f"[v2:{machine.address}:3300]"
        fsid = str(uuid.uuid4())
        self.config.write_text(CONFIG.format(fsid=fsid, monitor=monitor, base=self.base))
        monmap = self.base / "monmap"
        machine.run("monmaptool", "--create", "--fsid", fsid, "--addv", "a", monitor, monmap)
        self._start_daemon(machine, "mon", "a", mkfs=["--monmap", monmap])

    def _start_osd(self, machine, device):
        identity = uuid.uuid4()
        number = shell(f"{self.ceph} osd new {identity}").strip()
        location = f"--crush-location=root=default host={machine.name}"
        mkfs = [f"--osd-uuid={identity}", f"--bluestore-block-path={device}"]
        self._start_daemon(machine, "osd", number, location, mkfs=mkfs)

    def _start_daemon(self, machine, kind, name, *options, mkfs=()):
        data = machine.disk.path / kind
        data.mkdir()
        command = f"ceph-{kind}", "-c", self.config, "-i", name, f"--{kind}-data={data}"
        if mkfs:
            machine.run(*command, "--mkfs", *mkfs)
        self.serve(machine, *command, "-f", f"--public-addr={machine.address}", *options)

    def _wait_for(self, question, answer):
        wait_until(
            lambda: answer in shell(f"{self.ceph} {question}"),
            START_TIMEOUT,
            f"`ceph {question}` says {answer}",
            interval=1,
        )

    def data_devices(self):
        return [os.stat(device).st_rdev for device in self.devices]

    def mount_command(self, machine, where, volume, claim):
        return mount_in_background(machine, f"ceph-fuse -c {self.config} -f {where}", where)

    def evict_command(self):
        return f"{self.ceph} tell 'osd.*' cache drop"

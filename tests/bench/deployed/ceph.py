"""CephFS from Debian's packages: an OSD on each server, one monitor, one MDS and ceph-fuse.

Authentication is off unless Ceph encrypts, which spares it some work.  No manager runs, because it
serves no I/O.
`CephRbd` has the same monitor and OSDs, and provides a block device instead.
"""

import os
import shlex
import uuid
from concurrent.futures import ThreadPoolExecutor

from deployed.claims import BLOCK, SIZE
from deployed.system import (
    CLIENT,
    DISK_BYTES,
    START_TIMEOUT,
    DeployedSystem,
    mount_in_background,
    on,
)
from systems import shell

from dfs.block.filesystems import FILE_SYSTEMS, SECTOR_SIZE
from dfs.block.formatting import mkfs_command
from tests.support.waiting import wait_until

CONFIG = """\
[global]
fsid = {fsid}
mon host = {monitor}
ms bind msgr1 = false
run dir = {base}
crash dir = {base}
admin socket = {base}/$name.$pid.asok
log file = {base}/$name.log
mon cluster log file = {base}/cluster.log
osd pool default size = 3
"""
PLAIN = """\
auth cluster required = none
auth service required = none
auth client required = none
"""
# The secure mode of msgr2 takes its keys from cephx.
SECURE = """\
auth cluster required = cephx
auth service required = cephx
auth client required = cephx
keyring = {base}/keyring
ms cluster mode = secure
ms service mode = secure
ms client mode = secure
ms mon cluster mode = secure
ms mon service mode = secure
ms mon client mode = secure
"""
KEY_OWNERS = ("mon.", "client.admin", "osd.0", "osd.1", "osd.2", "mds.a")


class Rados(DeployedSystem):
    """The monitor, the OSDs and the pool `data`."""

    def describe(self):
        return f"{shell('ceph-osd --version').split()[2]}, size 3"

    def start(self, stack):
        self.config = self.base / "ceph.conf"
        self.ceph = on(self.servers[0], f"ceph -c {self.config} --connect-timeout {START_TIMEOUT}")
        self.devices = [self._attach_device(stack, machine) for machine in self.servers]
        self._start_monitor(self.servers[0])
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start_osd, self.servers, self.devices))
        self._wait_for("osd stat", "3 up")
        shell(f"{self.ceph} osd pool create data 32")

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
        config = CONFIG + (SECURE if self.encrypts else PLAIN)
        self.config.write_text(config.format(fsid=fsid, monitor=monitor, base=self.base))
        if self.encrypts:
            self._create_keys()
        monmap = self.base / "monmap"
        machine.run("monmaptool", "--create", "--fsid", fsid, "--addv", "a", monitor, monmap)
        self._start_daemon(machine, "mon", "a", mkfs=["--monmap", monmap])

    def _create_keys(self):
        keyring = self.base / "keyring"
        shell(f"ceph-authtool --create-keyring {keyring}")
        rights = " ".join(f"--cap {kind} 'allow *'" for kind in ("mon", "osd", "mds", "mgr"))
        for owner in KEY_OWNERS:
            shell(f"ceph-authtool {keyring} --gen-key -n {owner} {rights}")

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

    def evict_command(self):
        return f"{self.ceph} tell 'osd.*' cache drop"


class CephFs(Rados):
    programs = ("ceph", "ceph-mon", "ceph-osd", "ceph-mds", "ceph-fuse")
    packages = "ceph-mon ceph-osd ceph-mds ceph-fuse ceph-common"

    def describe(self):
        return f"{super().describe()}, one MDS, ceph-fuse (not the kernel's client)"

    def start(self, stack):
        super().start(stack)
        self._start_daemon(self.servers[1], "mds", "a")
        shell(f"{self.ceph} osd pool create metadata 16")
        shell(f"{self.ceph} fs new bench metadata data")
        self._wait_for("mds stat", "up:active")

    def mount_command(self, machine, where, volume, claim):
        return mount_in_background(machine, f"ceph-fuse -c {self.config} -f {where}", where)


class SecureCephFs(CephFs):
    encrypts = True


class CephRbd(Rados):
    """An image under a loop device, with the file system and the options of a dfs block volume."""

    programs = ("ceph", "ceph-mon", "ceph-osd", "rbd", "rbd-fuse")
    packages = "ceph-mon ceph-osd ceph-common rbd-fuse"

    def describe(self):
        return f"{super().describe()}, {BLOCK.fs_type()} on rbd-fuse (not the kernel's client)"

    def provide(self, volume, claim):
        client = self.rig[CLIENT]
        client.run("rbd", "-c", self.config, "create", f"--size={SIZE >> 20}", f"data/{volume}")
        where = self.base / volume
        mkfs = shlex.join(mkfs_command(BLOCK.fs_type()))
        shell(self._with_device(client, where, volume, f"{mkfs} $device"))
        shell(self._end_client(where))

    def mount_command(self, machine, where, volume, claim):
        # rbd-fuse cannot punch holes.
        options = ",".join(["noatime", *FILE_SYSTEMS[BLOCK.fs_type()].options, "nodiscard"])
        return self._with_device(machine, where, volume, f"mount -o {options} $device {where}")

    def umount_command(self, machine, where):
        return f"umount {where} && {self._end_client(where)}"

    def _with_device(self, machine, where, volume, command):
        """A shell command that runs `command` with a `$device`, which ends with its last user."""
        images = f"{where}-images"
        client = f"rbd-fuse -f -c {self.config} -p data -r {volume} {images}"
        settings = f"--direct-io=on --sector-size={SECTOR_SIZE}"
        steps = (
            f"mkdir -p {images}",
            mount_in_background(machine, client, images),
            f"device=$(losetup --find --show {settings} {images}/{volume})",
            f"(trap 'losetup --detach $device' EXIT; {command})",
        )
        return " && ".join(steps)

    def _end_client(self, where):
        """The kernel may release the loop device's file a moment after its last user."""
        return f"timeout 60 sh -c 'until umount {where}-images; do sleep 0.1; done'"

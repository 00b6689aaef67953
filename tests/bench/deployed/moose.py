"""MooseFS from Debian's packages, with its default options, except that it does not take nice -19."""

import re
import shutil

from deployed import priorities
from deployed.system import CLIENT, START_TIMEOUT, DeployedSystem, mount_in_background
from systems import shell

from tests.support.waiting import wait_until


class MooseFs(DeployedSystem):
    programs = ("mfsmaster", "mfschunkserver", "mfsmount")
    packages = "moosefs-master moosefs-chunkserver moosefs-client"

    def describe(self):
        version = re.search(r"\d+\.\d+\.\d+", shell("mfsmaster -v"))[0]
        return f"{version}, goal 3, one master"

    def start(self, stack):
        self.master = self.servers[0]
        self._start_master()
        for machine in self.servers:
            self._start_chunkserver(machine)
        with self.rig[CLIENT].entered():  # The tools of MooseFS connect to their mount.
            self._set_goal()

    def _start_master(self):
        state = self.master.disk.path / "master"
        state.mkdir()
        shutil.copy("/var/lib/mfs/metadata.mfs.empty", state / "metadata.mfs")
        (state / "exports").write_text("* / rw,alldirs,admin,maproot=0:0\n")
        self._start_daemon(self.master, "mfsmaster", state, EXPORTS_FILENAME=state / "exports")
        wait_until(
            lambda: self.master.run("ss", "-Hltn", "sport = 9421").stdout,
            START_TIMEOUT,
            "the MooseFS master listens",
        )

    def _start_chunkserver(self, machine):
        state = machine.disk.path / "chunkserver"
        (state / "chunks").mkdir(parents=True)
        (state / "disks").write_text(f"{state}/chunks\n")
        settings = {"HDD_CONF_FILENAME": state / "disks", "MASTER_HOST": self.master.address}
        self._start_daemon(machine, "mfschunkserver", state, **settings)

    def _start_daemon(self, machine, program, state, **settings):
        settings |= {"WORKING_USER": "root", "WORKING_GROUP": "root", "DATA_PATH": state}
        settings["NICE_LEVEL"] = priorities.of_benchmark().nice
        config = state / "config"
        config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
        self.serve(machine, program, "-c", config, "-f", "start")

    def _set_goal(self):
        where = self.base / "setup"
        where.mkdir()
        shell(self.mount_command(self.rig[CLIENT], where, volume=None, claim=None))
        shell(f"mfssetgoal -r 3 {where}")
        probe = f"echo x >{where}/probe && mfscheckfile {where}/probe; rm {where}/probe"
        wait_until(lambda: "3 copies" in shell(probe), START_TIMEOUT, "MooseFS writes three copies")
        shell(f"umount {where} && rm {where}.pid")

    def mount_command(self, machine, where, volume, claim):
        nice = priorities.of_benchmark().nice
        command = f"mfsmount -f -o mfsnice={nice} -H {self.master.address} {where}"
        return mount_in_background(machine, command, where)

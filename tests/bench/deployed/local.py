"""The client machine's own disk, which is the limit for the other systems."""

from deployed.system import CLIENT, DeployedSystem


class LocalDisk(DeployedSystem):
    """Its mounts are bind mounts."""

    def start(self, stack):
        self.data = self.rig[CLIENT].disk.path / "data"
        self.data.mkdir()

    def describe(self):
        return "ext4 on a disk like those of the servers"

    def disks(self):
        return [self.rig[CLIENT].disk]

    def mount_command(self, machine, where, volume, claim):
        return f"mount --bind {self.data} {where}"

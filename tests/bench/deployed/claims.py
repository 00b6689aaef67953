"""The volume and the mount that Kubernetes gives a claim, from the chart and the CSI driver."""

from pathlib import Path
from typing import NamedTuple

import yaml

from dfs.csi.protocol import CLASSES
from dfs.csi.requests import VolumeAccess
from dfs.csi.volumes import CsiVolumeSpec
from dfs.mounts.fstab import program_arguments
from dfs.mountservice.client import MountRequest
from dfs.volume import retention

VALUES = Path(__file__).resolve().parents[3] / "deploy/k8s/chart/values.yaml"
SIZE = 20 << 30  # bytes that each claim requests
CSI_MODES = {
    "ReadWriteOnce": "SINGLE_NODE_MULTI_WRITER",
    "ReadWriteMany": "MULTI_NODE_MULTI_WRITER",
}


class Claim(NamedTuple):
    storage_class: str
    access_mode: str
    more_options: tuple[str, ...] = ()  # mount options besides those of the class

    def request(self, name="claim"):
        """The CreateVolume request that the provisioner sends for this claim."""
        classes = yaml.safe_load(VALUES.read_text())["storageClasses"]
        (chosen,) = (each for each in classes if each["name"] == self.storage_class)
        capability = {
            "mount": {"mount_flags": [*chosen.get("mountOptions", []), *self.more_options]},
            "access_mode": {"mode": CSI_MODES[self.access_mode]},
        }
        return CLASSES["CreateVolumeRequest"](
            name=name,
            capacity_range={"required_bytes": SIZE},
            volume_capabilities=[capability],
            parameters={key: str(value) for key, value in chosen.get("parameters", {}).items()},
        )

    def fs_type(self):
        """The file system of a block claim."""
        return self.request().parameters["csi.storage.k8s.io/fstype"]

    def mount_flags(self, instead=None):
        """The flags of `dfs mount`.  The mount service adds `survive` to those of the driver.

        `instead` replaces the flags of the class, the driver and the service.
        """
        if instead is not None:
            return [*instead, *program_arguments(self.more_options)]
        access = VolumeAccess.of(self.request().volume_capabilities[0])
        mount = MountRequest("claim", "/", exclusive=access.exclusive, options=access.options)
        return program_arguments(["survive", *mount.all_options])

    def describe(self, instead=None):
        flags = " ".join(self.mount_flags(instead))
        params = CsiVolumeSpec.of(self.request()).with_default_policy(None).registered()
        return (
            f"class `{self.storage_class}`, {self.access_mode}: `{flags or 'dfs mount'}`,"
            f" a quota of {params['quota_bytes'] >> 30} GiB,"
            f" history `{params.get('history', retention.DEFAULT)}`"
        )


FILES = Claim("dfs", "ReadWriteOnce")
DATABASE = Claim("dfs-db", "ReadWriteOnce")
TRUSTING = DATABASE._replace(more_options=("trust-page-cache",))
BLOCK = Claim("dfs-block", "ReadWriteOnce")
SHARED = Claim("dfs", "ReadWriteMany")

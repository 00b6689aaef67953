"""The CSI driver as a process, a client of it, and volumes that are published with it."""

import contextlib
import subprocess
import sys

import grpc
import pytest

from dfs.csi.messages import PACKAGE, SERVICES
from dfs.csi.protocol import CLASSES
from tests.support.services.mountservice import Service
from tests.support.waiting import wait_until

GIB = 1 << 30
WRITER = {"mount": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}


def mode(name, **mount):
    return {"mount": mount, "access_mode": {"mode": name}}


class Driver:
    """`dfs csi` as a process, and a client of it that knows the specification only."""

    def __init__(self, base, cluster, mounts):
        self.base, self.cluster, self.mounts = base, cluster, mounts
        self.socket = base / "csi.sock"
        self.process = None
        self.channel = grpc.insecure_channel(f"unix://{self.socket}")

    def start(self):
        arguments = ["--endpoint", f"unix://{self.socket}", "--mounts", self.mounts.socket]
        with (self.base / "driver.log").open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "dfs.cli.main", "csi", *map(str, arguments)],
                env={**self.cluster.env, "NODE_NAME": "worker-1"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        wait_until(self.answers, 60, "the driver is listening")
        return self

    def answers(self):
        assert self.process.poll() is None, self.log()
        with contextlib.suppress(grpc.RpcError):
            return self("Probe").ready.value
        return False

    def log(self):
        return (self.base / "driver.log").read_text()

    def __call__(self, call, /, **fields):
        service = next(name for name, calls in SERVICES.items() if call in calls)
        ask = self.channel.unary_unary(
            f"/{PACKAGE}.{service}/{call}",
            request_serializer=CLASSES[f"{call}Request"].SerializeToString,
            response_deserializer=CLASSES[f"{call}Response"].FromString,
        )
        return ask(CLASSES[f"{call}Request"](**fields), timeout=90, wait_for_ready=True)

    def refused(self, code, call, /, **fields):
        """Make a call that must fail with this code, and return the error message."""
        with pytest.raises(grpc.RpcError) as caught:
            self(call, **fields)
        assert caught.value.code().name == code, caught.value.details()
        return caught.value.details()

    def create(self, name, size=GIB, capability=WRITER, **fields):
        found = self(
            "CreateVolume",
            name=name,
            volume_capabilities=[capability],
            capacity_range={"required_bytes": size},
            **fields,
        )
        return found.volume

    def delete(self, volume):
        """Delete a volume, retrying while it is in use, as orchestrators do.

        Another test on this machine may have a copy of its mount in a namespace of its own.
        """

        self.repeat("FAILED_PRECONDITION", "DeleteVolume", volume_id=volume)

    def repeat(self, code, call, /, **fields):
        """Call again as long as the answer is that code."""

        def answer():
            try:
                self(call, **fields)
            except grpc.RpcError as e:
                return e.code().name
            return ""

        def done():
            found = answer()
            assert found in ("", code)
            return not found

        wait_until(done, 90, f"{call} succeeds")

    def kill(self):
        self.process.kill()
        self.process.wait()


class Pod:
    """A volume staged on this machine and published to something that uses it."""

    def __init__(self, driver, volume, name, capability=WRITER, staging="staging", **fields):
        self.driver, self.volume = driver, volume
        self.where = driver.base / "pods" / name / "mount"
        self.staging = driver.base / staging
        self.capability = {"volume_id": volume, "volume_capability": capability}
        self.fields = fields

    def stage(self):
        self.driver(
            "NodeStageVolume",
            staging_target_path=str(self.staging),
            **self.capability,
            **self.fields,
        )
        return self

    def published(self, **more):
        return {
            "staging_target_path": str(self.staging),
            "target_path": str(self.where),
            **self.capability,
            **more,
        }

    def publish(self, **more):
        self.driver("NodePublishVolume", **self.published(**more))
        return self.where

    def unpublish(self):
        self.driver("NodeUnpublishVolume", volume_id=self.volume, target_path=str(self.where))

    def unstage(self):
        self.driver(
            "NodeUnstageVolume", volume_id=self.volume, staging_target_path=str(self.staging)
        )

    def end(self):
        self.unpublish()
        self.unstage()


@contextlib.contextmanager
def running(base, cluster):
    """Run a driver and a mount service, whose files are all in one directory."""
    mounts = Service(base, cluster)
    made = Driver(base, cluster, mounts)
    try:
        mounts.start()
        yield made.start()
    finally:
        if made.process is not None:
            made.kill()
        made.channel.close()
        mounts.close()

"""Remounting a volume after the mount process was killed."""

import os
import signal

import pytest

from tests.support.clusters.localcluster import wait_gone

pytestmark = [
    pytest.mark.mount,
    pytest.mark.full,
    pytest.mark.kernel_transport("expensive, and does not depend on the transport"),
]


def waits(cluster):
    """How often leaders waited for a session to time out."""
    logs = "".join(map(cluster.log, cluster.nodes))
    return logs.count("closing sessions") + logs.count("did not return its write lease")


@pytest.mark.parametrize("options", [(), ("--exclusive",)])
def test_a_mount_after_a_crash_does_not_wait_for_the_dead_one(sides, options):
    volume = "killed" + "".join(options)
    run = sides.cluster.dir / "run"
    where = sides.mount(volume, *options)
    for i in range(12):  # so that the mount gets the write lease
        (where / f"f{i}").write_text("x")
    with open(where / "synced", "w") as file:
        file.write("kept")
        file.flush()
        os.fsync(file.fileno())
    pid = int((run / f"mount-{volume}.pid").read_text())
    os.kill(pid, signal.SIGKILL)
    wait_gone(pid)
    sides.umount(volume, *options)
    before = waits(sides.cluster)
    where = sides.mount(volume, *options)
    (where / "new").write_text("x")
    assert (where / "synced").read_text() == "kept"
    assert waits(sides.cluster) == before
    numbers = [os.stat(where / name).st_ino for name in os.listdir(where)]
    assert len(numbers) == len(set(numbers)) == 14
    assert len([*run.glob(f"{volume}@*.session")]) == 1
    sides.umount(volume, *options)
    assert not [*run.glob(f"{volume}@*.session")]

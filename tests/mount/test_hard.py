"""Hard mounts during an outage of all nodes: waiting, killing programs, and the ways out."""

import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dfs.csi import binds
from dfs.errors import DfsError
from dfs.mounts.serving import servers_of
from dfs.mountservice.client import MountRequest
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.services.mountservice import Service
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount

WRITER = """
import os, signal, sys
signal.signal(signal.SIGUSR1, lambda *_: None)
file = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY | os.O_APPEND)
os.write(file, b"synced ")
os.fsync(file)
print(flush=True)
sys.stdin.read()
os.write(file, b"x" * 50_000)
os.fsync(file)
"""
WRITTEN = b"synced " + b"x" * 50_000


def start_writer(path):
    """Start a program that writes and syncs once more when its input is closed."""
    command = [sys.executable, "-S", "-c", WRITER, path]
    program = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with program.stdout:
        assert program.stdout.readline()
    return program


@pytest.fixture
def service(cluster, tmp_path):
    (tmp_path / "service").mkdir()
    service = Service(tmp_path / "service", cluster)
    try:
        yield service.start()
    finally:
        service.close()


@pytest.mark.full
def test_a_waiting_program_can_be_killed_and_a_forced_unmount_keeps_its_writes(cluster, tmp_path):
    cluster.dfs("volume", "create", "v")
    where = cluster.mount("v", tmp_path / "m", "--transport=kernel")
    patient, killed, idle = (start_writer(where / name) for name in ("patient", "killed", "idle"))
    for node in cluster.nodes:
        cluster.kill(node)
    patient.stdin.close()
    killed.stdin.close()
    position = Path(f"/proc/{killed.pid}/fdinfo/3")
    wait_until(lambda: position.read_text().split()[1] == str(len(WRITTEN)), 30, "the write")
    patient.send_signal(signal.SIGUSR1)
    killed.terminate()
    assert killed.wait(30) == -signal.SIGTERM
    assert patient.poll() is None
    cluster.up()
    assert patient.wait(60) == 0
    cluster.dfs("umount", "--force", where)
    idle.stdin.close()
    assert idle.wait(30) == 1
    for name in ("patient", "killed"):
        assert cluster.dfs("cat", f"v:/{name}").stdout.encode() == WRITTEN


@pytest.mark.slow
def test_programs_wait_can_be_killed_and_mounts_can_be_ended(cluster, service, tmp_path):
    """One outage serves all cases, because it has to outlast several timeouts."""
    kinds = {
        "shared": [],
        "exclusive": ["--exclusive", "--no-survive"],
        "survive": ["--survive", "--exclusive"],
        "forced": ["--exclusive", "--writeback-cache"],
        "unmounted": [],
        "pyfuse3": ["--transport=pyfuse3"],
    }
    for name, options in kinds.items():
        cluster.dfs("volume", "create", name)
        cluster.mount(name, tmp_path / name, "--transport=kernel", *options)
    cluster.dfs("volume", "create", "claim")
    staged, pod = str(tmp_path / "claim"), str(tmp_path / "pod")
    service.ask("attach", MountRequest("claim", staged))
    binds.bind(staged, pod, "claim", read_only=False, single=False)
    cluster.mounts.append(pod)
    lasting = ["shared", "exclusive", "survive", "pyfuse3"]
    patient = [start_writer(tmp_path / name / "patient") for name in lasting]
    killed = [start_writer(tmp_path / n / "killed") for n in ("shared", "unmounted", "pod")]
    killed_late = start_writer(tmp_path / "exclusive" / "killed")
    forced = start_writer(tmp_path / "forced" / "open")

    for node in cluster.nodes:
        cluster.kill(node)
    for program in (*patient, *killed, killed_late, forced):
        program.stdin.close()
    time.sleep(13)  # The leases expire, so that every operation needs the cluster.
    (server,) = servers_of(int((cluster.dir / "run" / "mount-survive.pid").read_text()))
    os.kill(server, signal.SIGKILL)
    # These are more programs than the mount has workers.
    for n, name in enumerate(["shared"] * 70 + ["pyfuse3"]):
        killed.append(subprocess.Popen(["mkdir", tmp_path / name / f"never{n}"]))
    for program in (*patient, killed[0]):
        program.send_signal(signal.SIGUSR1)
    time.sleep(1)
    for program in killed[:3]:
        program.kill()
        assert program.wait(30) == -signal.SIGKILL
    for program in killed[3:]:
        program.terminate()
    assert {program.wait(30) for program in killed[3:]} == {-signal.SIGTERM}

    with ThreadPoolExecutor() as pool:
        pool.submit(binds.space, Path(pod))  # The kubelet polls the usage.
        try:
            assert "--force" in cluster.refused("umount", tmp_path / "forced")
            binds.unbind(pod, "claim")
        finally:
            detach = pool.submit(service.ask, "detach", staged)
        force = pool.submit(cluster.dfs, "umount", "--force", tmp_path / "forced", check=False)
        plain = cluster.dfs("umount", tmp_path / "unmounted", check=False)
    assert plain.returncode == force.result().returncode == 1
    assert "are saved in" in plain.stderr
    assert "were lost in /open:" in force.result().stderr  # The writeback cache may have had more.
    with pytest.raises(DfsError, match="are saved in"):
        detach.result()
    service.ask("detach", staged)
    assert not any(mounts_at(tmp_path / n) for n in ("forced", "unmounted", "claim", "pod"))
    assert forced.wait(30) == 1
    killed_late.kill()  # The kernel's own write-back has begun by now.
    assert killed_late.wait(30) == -signal.SIGKILL

    assert [program.poll() for program in patient] == [None] * len(lasting)
    cluster.up()
    assert [program.wait(60) for program in patient] == [0] * len(lasting)
    for name in lasting:
        assert not list((tmp_path / name).glob("never*"))
        cluster.umount(tmp_path / name)
        assert cluster.dfs("cat", f"{name}:/patient").stdout.encode() == WRITTEN
    for name in "shared", "unmounted", "claim":
        wait_until(
            lambda name=name: cluster.dfs("cat", f"{name}:/killed").stdout.encode() == WRITTEN
        )

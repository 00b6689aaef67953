"""Services that keep their files on a mount: the Docker engine and Samba."""

import contextlib
import os
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from dfs.client.posix.acl import ACCESS
from tests.support.clusters.localcluster import free_ports
from tests.support.hosts.dockerengine import Engine
from tests.support.hosts.process_groups import end_group
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]
SAMBA_DIRECTORIES = (
    *("lock directory", "state directory", "cache directory", "pid directory", "private dir"),
    "ncalrpc dir",
)


@pytest.mark.needs("dockerd", "docker")
def test_docker_runs_containers_with_its_data_directory_on_a_mount(sides):
    with tempfile.TemporaryDirectory() as base:  # The paths of its sockets must be short.
        engine = Engine(base)
        data = sides.mount("docker")
        (engine.base / "data").symlink_to(data)
        try:
            engine.start().make_image()
            found = engine.docker("info", "--format={{.Driver}} {{.DockerRootDir}}").stdout
            assert found.split() == ["overlay2", str(data)]
            engine.run("--name=one", "ours", "sh", "-c", "mkdir /d; echo a > /d/a; echo b > /d/b")
            engine.docker("commit", "one", "layered")
            engine.run("--name=two", "layered", "sh", "-c", "mv /d/a /d/c; rm /d/b")
            engine.docker("commit", "two", "changed")
            assert engine.run("--rm", "changed", "sh", "-c", "ls /d; cat /d/c").stdout == "c\na\n"
        finally:
            engine.close()


@contextlib.contextmanager
def samba(base, share):
    """Serve a directory to guests on loopback, and yield a function that runs `smbclient`."""
    port, config = free_ports(1), base / "smb.conf"
    lines = [
        "[global]",
        *(f"{name} = {base}" for name in SAMBA_DIRECTORIES),
        f"log file = {base}/log",
        f"smb ports = {port}",
        "interfaces = 127.0.0.1",
        "bind interfaces only = yes",
        "load printers = no",
        "map to guest = bad user",
        "[share]",
        f"path = {share}",
        "guest ok = yes",
        "force user = root",
        "read only = no",
        "vfs objects = acl_xattr streams_xattr",
    ]
    config.write_text("\n".join(lines))

    def client(commands, *, check=True):
        command = ["smbclient", "-s", config, "-N", "-p", str(port), "//127.0.0.1/share"]
        done = subprocess.run(
            [*command, "-c", commands], cwd=base, capture_output=True, text=True, check=False
        )
        failed = done.returncode or "NT_STATUS" in done.stdout
        assert not (check and failed), done.stdout + done.stderr
        return "" if failed else done.stdout

    command = ["smbd", "--foreground", "--no-process-group", "-s", config]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True) as server:
        try:
            wait_until(lambda: client("ls", check=False), 60, "Samba")
            yield client
        finally:
            end_group(server, signal.SIGTERM)


@pytest.mark.needs("smbd", "smbclient", "streams_xattr.so")
def test_smbclient_works_through_samba(mnt):
    data = os.urandom(5 << 20)
    with tempfile.TemporaryDirectory() as name, samba(base := Path(name), mnt) as client:
        (base / "local").write_bytes(data)
        (base / "note").write_text("a stream")
        client("mkdir d; put local d/f; rename d/f d/g; put note d/g:note; setmode d/g +h")
        assert (mnt / "d" / "g").read_bytes() == data
        stored = {"user.DOSATTRIB", "user.DosStream.note:$DATA", "security.NTACL", ACCESS.decode()}
        assert stored <= set(os.listxattr(mnt / "d" / "g"))
        assert "attributes: HA" in client("allinfo d/g")
        client("get d/g copy; del d/g; rmdir d")
        assert (base / "copy").read_bytes() == data
    assert os.listdir(mnt) == []

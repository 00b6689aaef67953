"""Machines join a cluster with one pasted command each, and access needs a credential.

Machines are network namespaces with their own directories. Their traffic is recorded.
"""

import contextlib
import errno
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.clusters.localcluster import LocalCluster
from tests.support.rig.commands import within
from tests.support.rig.machines import Rig
from tests.support.waiting import GC_TIMEOUT, wait_until
from tests.support.workloads.syncedwriter import Writer

pytestmark = pytest.mark.mount
LISTEN = """
import socket, sys
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
s.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
print("listening", flush=True)
with open(sys.argv[1], "wb") as out:
    while True:
        out.write(s.recv(1 << 17))
        out.flush()
"""


class Machine(LocalCluster):
    """One machine's part of the cluster."""

    def __init__(self, base, machine):
        super().__init__(base / machine.name, 0)
        self.dir.parent.mkdir()
        self.address, self.prefix = machine.address, machine.prefix

    def dfs(self, *args, **kw):
        return super().dfs(*args, prefix=self.prefix, **kw)


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    base = tmp_path_factory.mktemp("machines")
    with contextlib.ExitStack() as stack:
        rig = stack.enter_context(Rig(base, ["node1", "node2", "node3", "node4", "laptop"]))
        made = {name: Machine(base, machine) for name, machine in rig.machines.items()}
        for machine in made.values():
            stack.callback(machine.destroy)
        listen = [*within(rig.network.hub), sys.executable, "-c", LISTEN, base / "heard"]
        ear = stack.enter_context(subprocess.Popen(listen, stdout=subprocess.PIPE))
        stack.callback(ear.kill)
        assert ear.stdout.readline() == b"listening\n"
        yield made, base / "heard"


def is_replaced(machine, *options):
    """A command still succeeds while the revocation of its credential spreads among the nodes."""
    done = machine.dfs(*options, "volume", "list", check=False)
    return done.returncode == 1 and "was replaced" in done.stderr


def volume_names(machine, *options):
    listed = json.loads(machine.dfs(*options, "volume", "list", "--json").stdout)
    return [volume["name"] for volume in listed]


def join(first, line, machine):
    """Paste a line that the first machine has printed."""
    words = line.split()
    assert words[:3] == ["dfs", "node", "join"]
    machine.dfs(*words[1:], "--dir", machine.dir)
    machine.dfs(*words[1:], "--dir", machine.dir)  # harmless to repeat


def test_three_machines_join_with_one_command_each_and_encrypt_their_traffic(machines):
    made, heard = machines
    first = made["node1"]
    nodes = [
        {"name": name, "metadata_addr": f"tcp://{made[name].address}:7401"}
        | {"chunk_addr": f"tcp://{made[name].address}:7402"}
        for name in ("node1", "node2", "node3")
    ]
    spec = first.dir.parent / "nodes.json"
    spec.write_text(json.dumps({"nodes": nodes}))
    first.dfs("cluster", "init", "--dir", first.dir, "--spec", spec, "--secure")
    here = ("--name", "node1", "--data", first.dir / "node1")
    own = ("--cluster-map", first.dir / "map", "--authority", first.dir / "authority.pem")
    first.dfs("node", "format", *here, *own)
    first.up("node1")
    for name in ("node2", "node3"):
        join(first, first.dfs("cluster", "invite", name).stdout, made[name])
    first.dfs("cluster", "bootstrap")

    first.dfs("volume", "create", "v")
    secret = random.Random(1).randbytes(3 << 20)  # incompressible
    (first.dir.parent / "f").write_bytes(secret)
    first.dfs("put", first.dir.parent / "f", "v:/a file with a name")
    got = made["node3"].dir.parent / "g"
    made["node3"].dfs("get", "v:/a file with a name", got)
    assert got.read_bytes() == secret
    # A node that has served cannot rejoin blank under its old name, because its peers remember it.
    blank = ("--name", "node2", "--data", first.dir.parent / "blank")
    refused = first.dfs("node", "format", "--cluster-map", first.dir / "map", *blank, check=False)
    assert "is empty, but node" in refused.stderr
    sent = heard.read_bytes()
    assert len(sent) > 2 * len(secret)  # two machines have copies
    for part in (secret[:64], secret[2 << 20 :][:64], b"a file with a name", b"node.status"):
        assert part not in sent
    for machine in (first, made["node2"]):
        for file in (*machine.dir.rglob("credential.pem"), *machine.dir.rglob("authority.pem")):
            assert file.stat().st_mode & 0o77 == 0


@pytest.mark.full
def test_a_further_machine_joins_with_the_line_that_apply_prints(machines):
    made, _ = machines
    first, fourth = made["node1"], made["node4"]
    ports = (
        "--metadata",
        f"tcp://{fourth.address}:7401",
        "--chunk",
        f"tcp://{fourth.address}:7402",
    )
    first.dfs("cluster", "node", "add", "node4", *ports)
    epoch = json.loads(first.dfs("cluster", "plan", "--json").stdout)["epoch"]
    command = [*first.prefix, sys.executable, "-m", "dfs.cli.main", "cluster", "apply"]
    lines = []
    with subprocess.Popen(
        [*command, "--epoch", str(epoch), "--wait", "90"],
        env=first.env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    ) as applying:  # fmt: skip
        for line in applying.stdout:
            lines.append(line)
            if found := re.search(r"on its machine: (dfs node join node4 \S+)$", line):
                join(first, found[1], fourth)
    assert applying.returncode == 0, "".join(lines) + first.logs()
    # Under CPU load, eight TLS handshakes can take longer than the 2 s that the status waits.
    wait_until(lambda: first.status()["available"], 60, "the cluster is available")
    status = first.status()
    assert [node["name"] for node in status["nodes"]] == ["node1", "node2", "node3", "node4"]


@pytest.mark.full
def test_the_error_for_a_missing_credential_explains_how_to_get_one(machines):
    made, _ = machines
    laptop, first = made["laptop"], made["node1"]
    laptop.dir.mkdir()
    shutil.copy(first.dir / "cluster.json", laptop.dir)
    message = laptop.refused("volume", "list")
    assert "need a credential" in message
    assert "credential.pem" in message
    assert "dfs cluster invite" in message
    shutil.copy(first.dir / "credential.pem", laptop.dir)
    assert "v" in volume_names(laptop)
    where = laptop.mount("v", laptop.dir.parent / "m")
    assert os.listdir(where) == ["a file with a name"]
    laptop.umount(where)


def synced(where):
    """0 once a new file is durable, else the errno."""
    try:
        with (where / "more").open("w") as file:
            file.write("x")
            file.flush()
            os.fsync(file.fileno())
    except OSError as e:
        return e.errno
    return 0


@pytest.mark.full
def test_a_user_can_do_only_what_was_granted(machines):
    made, _ = machines
    laptop, first = made["laptop"], made["node1"]
    first.dfs("volume", "create", "private")
    alice_file = laptop.dir.parent / "alice.dfs"
    first.dfs("user", "add", "alice", "--grant", "v:ro", "--keys", "alice/", "--output", alice_file)
    assert alice_file.stat().st_mode & 0o77 == 0

    def alice(*args, check=True):
        return laptop.dfs("--cluster", alice_file, *args, check=check)

    def message(*args):
        done = alice(*args, check=False)
        assert done.returncode == 1, done.stdout
        return done.stderr

    assert "volumes are listed only for operators" in alice("cluster", "status").stdout

    def refusals():
        return sum(
            made[name].logs(10**6).count(": refused ") for name in ("node1", "node2", "node3")
        )

    before = refusals()
    assert alice("ls", "v:/").stdout == "a file with a name\n"
    alice("get", "v:/a file with a name", laptop.dir.parent / "downloaded")
    assert refusals() == before, "permitted operations must not be logged as refused"
    (laptop.dir.parent / "new").write_bytes(random.Random(2).randbytes(100_000))
    assert "read-only grant" in message("put", laptop.dir.parent / "new", "v:/new")
    assert "no grant for a volume named 'private'; granted volumes: v" in message("ls", "private:/")
    assert [volume["name"] for volume in json.loads(alice("volume", "list", "--json").stdout)] == [
        "v"
    ]
    assert "3 copies" in alice("volume", "info", "v").stdout
    for command in (("volume", "create", "x"), ("volume", "delete", "--yes", "v"),
                    ("user", "list"), ("gc", "run"), ("kv", "get", "bob/x"), ("kv", "scan")):  # fmt: skip
        assert "is not permitted for" in message(*command), command
    alice("kv", "put", "alice/x", "1")
    assert alice("kv", "get", "alice/x").stdout.strip() == "1"

    first.dfs("user", "grant", "alice", "v:rw")
    where = laptop.dir.parent / "mine"
    where.mkdir()
    wait_until(lambda: alice("mount", "v", where, check=False).returncode == 0, 20, "she may write")
    laptop.mounts.append(where)
    shutil.copy(laptop.dir.parent / "new", where / "new")
    assert "new" in first.dfs("ls", "v:/").stdout
    first.dfs("volume", "set", "--quota-bytes", "1GiB", "v")
    assert "require operator access" in message("volume", "set", "--quota-bytes", "none", "v")
    assert "Disk quota exceeded" in message("put", "/dev/zero", "v:/endless")
    first.dfs("gc", "run")

    def gc_status():
        return json.loads(first.dfs("gc", "status", "--json").stdout)

    wait_until(lambda: gc_status()["round"], GC_TIMEOUT, lambda: f"a GC cycle ends: {gc_status()}")
    assert not gc_status()["round"]["closed"], "the user must not exceed the grant"

    def held_bytes():
        return json.loads(first.dfs("volume", "info", "--json", "v").stdout)["held_bytes"]

    # The failed upload is an orphan. After the revocation, it would hold the quota for
    # `REPORT_TIMEOUT`, because her mount could no longer report which files it has open.
    wait_until(lambda: held_bytes() < 100 << 20, 90, "her mount purges the failed upload")
    shutil.copy(laptop.dir.parent / "new", where / "newer")
    assert first.dfs("user", "list").stdout == "alice  v:rw keys alice/*\n"
    first.dfs("user", "revoke", "alice")
    wait_until(lambda: "is no longer valid" in message("ls", "v:/"), 20, "she is out")
    wait_until(lambda: synced(where) in (errno.EACCES, errno.EIO), 30, "her mount is out")


@pytest.mark.full
def test_the_operators_credential_is_replaced_while_it_is_used(machines):
    made, _ = machines
    first, second, laptop = made["node1"], made["node2"], made["laptop"]
    assert "v" in volume_names(laptop)  # with a copy, which now counts as lost
    where = first.mount("v", first.dir.parent / "m")
    writer = Writer(where)
    writer.start()
    try:
        message = first.dfs("cluster", "credential", "rotate").stdout
        assert str(first.dir / "credential.pem") in message
        wait_until(lambda: is_replaced(laptop), 10, "it is void")
        before = len(writer.written)
        wait_until(
            lambda: len(writer.written) > before + 20,
            90,
            lambda: f"the writer continues: {len(writer.written) - before} files, {writer.errors}",
        )
        assert "v" in volume_names(first)
    finally:
        writer.over = True
        writer.join()
    assert writer.errors == []
    first.umount(where)

    # The operator has lost all credentials, and regains access from a node's machine.
    assert "--output" in second.refused("cluster", "credential", "rotate")
    new = second.dir.parent / "operator.dfs"
    second.dfs("cluster", "credential", "rotate", "--output", new)
    assert new.stat().st_mode & 0o77 == 0
    wait_until(lambda: is_replaced(first), 10, "it is void")
    assert "v" in volume_names(laptop, "--cluster", new)
    laptop.dfs(
        "--cluster", new, "cluster", "credential", "rotate"
    )  # a separate credential file keeps working too
    assert "v" in volume_names(laptop, "--cluster", new)
    shutil.copy(new, first.dir / "credential.pem")
    assert "v" in volume_names(first)


def project(directory, cluster_file, credential):
    """Write or update a directory as kubelet does for a Secret."""
    old = [*directory.glob("..version*")]
    version = Path(tempfile.mkdtemp(prefix="..version", dir=directory))
    for name, source in {"cluster.json": cluster_file, "credential.pem": credential}.items():
        shutil.copy(source, version / name)
        if not old:
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..new").symlink_to(version.name)
    (directory / "..new").replace(directory / "..data")
    for each in old:
        shutil.rmtree(each)


@pytest.mark.full
def test_a_planned_rotation_revokes_the_old_credential_after_its_last_user(machines, tmp_path):
    made, _ = machines
    first, laptop = made["node1"], made["laptop"]
    secret, old, new = tmp_path / "secret", tmp_path / "old.dfs", tmp_path / "new.dfs"
    secret.mkdir()
    first.dfs("cluster", "credential", "rotate", "--output", old)
    project(secret, first.dir / "cluster.json", old)
    where = laptop.mount("v", tmp_path / "m", "--cluster", secret / "cluster.json")
    (where / "rotation").mkdir()
    writer = Writer(where / "rotation")
    writer.start()
    try:
        assert laptop.address in first.refused("cluster", "credential", "rotate")
        first.dfs("cluster", "credential", "rotate", "--keep-old", "--output", new)
        assert "newest" in first.refused("cluster", "credential", "finish", old)
        finish = "cluster", "credential", "finish", "--wait", "0", new
        assert laptop.address in first.refused(*finish)
        assert "v" in volume_names(laptop, "--cluster", old)
        project(secret, first.dir / "cluster.json", new)
        first.dfs(*finish)
        wait_until(lambda: is_replaced(laptop, "--cluster", old))
        before = len(writer.written)
        wait_until(lambda: len(writer.written) > before + 20, 90, lambda: writer.errors)
    finally:
        writer.over = True
        writer.join()
        laptop.umount(where)
    assert writer.errors == []


@pytest.mark.full
def test_an_invitation_works_once_and_expires(machines):
    made, _ = machines
    first, laptop = made["node1"], made["laptop"]
    line = first.dfs("cluster", "invite", "node2").stdout.split()
    assert line[:4] == ["dfs", "node", "join", "node2"]
    elsewhere = laptop.dir.parent / "elsewhere"
    message = laptop.refused(*line[1:], "--dir", elsewhere)
    assert "node2 has served before" in message  # but the invitation is used up:
    message = laptop.refused(*line[1:], "--dir", elsewhere)
    assert "was used, has expired, or" in message
    brief = first.dfs("cluster", "invite", "node2", "--valid", "1s").stdout.split()
    wait_until(lambda: "has expired" in laptop.refused(*brief[1:], "--dir", elsewhere), 10, "")
    forged = brief[4].split("/")[0] + "/" + "A" * 64
    assert "cluster" in laptop.refused("node", "join", "node2", forged, "--dir", elsewhere)


@pytest.mark.full
def test_a_removed_node_is_refused(machines):
    made, _ = machines
    first, fourth = made["node1"], made["node4"]
    first.apply("remove", "node4", wait=120)
    wait_until(lambda: "was removed from the cluster" in fourth.logs(), 30, "node4 knows")
    assert "was removed from the cluster" in fourth.refused("volume", "list")
    assert "v" in volume_names(first)

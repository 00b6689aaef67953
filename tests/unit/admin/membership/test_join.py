"""`dfs node join` on a machine with systemd, whose programs are replaced by recorders."""

import contextlib
import os
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio
from click.testing import CliRunner

from dfs.admin import machine as here
from dfs.admin.access.invitations import Invitation
from dfs.admin.access.node_credentials import NodeCredentials, issue, operator, subject_of
from dfs.admin.access.users import portable_credential_file
from dfs.admin.membership import join
from dfs.admin.membership.founding import members
from dfs.auth.authority import CertificateAuthority
from dfs.cli.commands import cli
from dfs.client.membership import Membership
from dfs.cluster.changes.edits import Remove, SetWeight, apply_edits
from dfs.cluster.map import CHUNK, METADATA, ROLES
from dfs.daemon.datadir import read_map
from dfs.errors import ConfigError, Forbidden
from tests.support.clusters.fakecluster import FakeCluster

ADDRESS = "tcp://10.0.0.9:7401"


@pytest.fixture
def cluster(monkeypatch):
    """A cluster that has admitted node 4, with a reachable address and no data yet."""
    made = FakeCluster(4)
    (*others, new) = made.map.nodes
    new = replace(new, name="far", metadata_addr=ADDRESS, metadata_weight=0.0, chunk_weight=0.0)
    made.map = made.map.successor([*others, new], voters=[1, 2, 3])
    made.boot = 0
    made.answers["jrnl.status"] = ({"chosen": 1},)
    made.answers["node.members"] = lambda *_: (
        ({"number": 4, "role": METADATA, "boot": made.boot},),
    )

    @contextlib.asynccontextmanager
    async def connect(ref, *, name):
        assert ref.cluster_id == made.map.cluster_id
        yield made.client()

    @contextlib.asynccontextmanager
    async def endpoint(_map, _directory):
        yield made

    monkeypatch.setattr(join, "connect", connect)
    monkeypatch.setattr(join, "endpoint", endpoint)
    monkeypatch.setattr(join, "START_TIMEOUT", 0.1)
    return made


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """The machine's /etc/dfs and /var/lib/dfs, and the recorded systemctl and runuser calls."""
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in ("systemctl", "runuser", "useradd"):
        (programs / name).write_text(f'#!/bin/sh\necho "{name} $*" >> {tmp_path}/called\n')
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:/usr/bin:/bin")
    monkeypatch.setenv("LIBMOUNT_FSTAB", str(tmp_path / "fstab"))
    places = {"ETC": "etc", "DATA": "lib", "UNITS": "units", "HELPERS": "sbin"}
    for name, place in places.items():
        monkeypatch.setattr(here, name, tmp_path / place)
    monkeypatch.setattr(here, "USER", "root")
    (tmp_path / "sbin").mkdir()
    return SimpleNamespace(etc=tmp_path / "etc", lib=tmp_path / "lib", called=tmp_path / "called")


def run(cluster, *options, name="far"):
    words = ["node", "join", name, "10.0.0.1:7401", "--cluster-id", cluster.map.cluster_id.hex()]
    return CliRunner().invoke(cli, [*words, *options])


@pytest.mark.full
def test_a_machine_becomes_a_node(cluster, machine):
    before = os.umask(0o077)
    try:
        result = run(cluster, "--insecure-listen-any")
    finally:
        os.umask(before)
    assert result.exit_code == 0, result.exception
    assert result.stdout.endswith("up: far (dfs-metadata@far, dfs-chunkserver@far)\n")
    tried, loaded, armed, formatted, started = machine.called.read_text().splitlines()
    assert tried.endswith("-c import dfs")
    assert loaded == "systemctl daemon-reload"
    assert armed == "systemctl enable --now --no-block --quiet dfs-shutdown.service"
    assert formatted.startswith("runuser -u root -- ")
    assert "node format --new --name far" in formatted
    assert formatted.endswith(f"--cluster-map {machine.etc}/map --data {machine.lib}/far")
    assert started == "systemctl enable --now dfs-metadata@far dfs-chunkserver@far"
    assert machine.etc.stat().st_mode & 0o777 == 0o755
    assert read_map(machine.etc / "map") == cluster.map
    for name in ("map", "cluster.json"):
        assert (machine.etc / name).stat().st_mode & 0o444 == 0o444, "the daemons read it"
    allowed = (machine.etc / "dfs.env").read_text()
    assert allowed == "DFS_DAEMON_OPTIONS=--insecure-listen-any\n"
    # A second run needs neither the cluster nor the permission, because both are stored.
    assert CliRunner().invoke(cli, ["node", "join", "far"]).exit_code == 0
    assert (machine.etc / "dfs.env").read_text() == allowed


def test_join_fails_if_a_daemon_does_not_start(cluster, machine):
    cluster.down.add(ADDRESS)
    result = run(cluster, "--insecure-listen-any")
    assert "dfs-metadata@far does not answer" in str(result.exception)
    assert "see `journalctl -u dfs-metadata@far` for the cause" in str(result.exception)


def test_an_unsafe_or_incomplete_join_is_refused_and_changes_nothing(cluster, machine):
    result = run(cluster)
    assert type(result.exception) is ConfigError
    assert f"any client that reaches {ADDRESS}" in str(result.exception)
    cluster.boot = 1
    result = run(cluster, "--insecure-listen-any")
    assert "far has served before" in str(result.exception)
    result = run(cluster, "--insecure-listen-any", name="node1")  # which has a share of the data
    assert "node1 has served before" in str(result.exception)
    assert not machine.called.exists()
    assert not machine.etc.exists()
    result = CliRunner().invoke(cli, ["node", "join", "far", "10.0.0.1:7401"])
    assert "the cluster is unknown: give --cluster-id" in str(result.exception)


@pytest.fixture
def invited(cluster, monkeypatch):
    """An invitation for the node `far`, and those that were used up."""
    used = []
    (far,) = (node for node in cluster.map.nodes if node.name == "far")

    async def accept(invitation):
        used.append(invitation)
        await trio.lowlevel.checkpoint()
        return issue(CertificateAuthority.create(cluster.map.cluster_id), far)

    monkeypatch.setattr(join, "accept", accept)
    parts = (cluster.map.cluster_id, b"a" * 16, b"t" * 16)
    return str(Invitation("tcp://10.0.0.1:7401", *parts)), used


def invoke(*words):
    return CliRunner().invoke(cli, ["node", "join", *map(str, words)])


def test_a_wrapped_or_twice_pasted_invitation_is_accepted(cluster, machine, invited):
    text, used = invited
    for words in ((text[:40], text[40:]), (f"{text[:40]}\n  {text[40:]}\n",), (text, text)):
        assert invoke("far", *words).exit_code == 0
        assert str(used.pop()) == text
    assert "is not a valid invitation: check that you copied all of it" in str(
        invoke("far", text[:40]).exception
    )


def test_missing_prerequisites_are_reported_before_the_invitation_is_consumed(
    cluster, machine, invited, tmp_path, monkeypatch
):
    text, used = invited
    monkeypatch.setattr("sys.prefix", "/root/venv")
    message = str(invoke("far", text).exception)
    assert "cannot use /root/venv" in message
    assert "PIPX_HOME=/opt/pipx" in message
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "--dir DIR to start the node without it" in str(invoke("far", text).exception)
    monkeypatch.setattr("os.access", lambda path, _mode: path != tmp_path)
    message = str(invoke("far", text, "--dir", tmp_path / "new" / "dir").exception)
    assert message.startswith(f"{tmp_path} cannot be written")
    assert not used


def test_an_invitation_for_another_node_is_not_taken(cluster, machine, invited):
    message = str(invoke("node1", invited[0]).exception)
    assert "this invitation was for far" in message
    assert "`dfs cluster invite node1`" in message
    assert "node format" not in machine.called.read_text()


def test_custom_units_are_kept_unless_renewal_is_requested(machine, monkeypatch):
    monkeypatch.setattr(here, "USER", "nobody-of-that-name")
    monkeypatch.setattr("shutil.chown", lambda path, user, _group: owners.append((path, user)))
    owners = []
    unit = here.UNITS / "dfs-metadata@.service"
    unit.parent.mkdir()
    unit.write_text("mine")
    ours = machine.called.parent / "bin"
    (ours / "mount.dfs").touch()
    monkeypatch.setattr("sys.executable", str(ours / "python"))
    trio.run(here.prepare)
    assert owners == [(machine.lib, "nobody-of-that-name")]
    assert "useradd --system" in machine.called.read_text()
    assert unit.read_text() == "mine"
    assert f"ExecStart={ours}/dfs " in (unit.parent / "dfs-mount@.service").read_text()
    assert (here.HELPERS / "mount.dfs").readlink() == ours / "mount.dfs"
    (machine.etc / "dfs.toml").write_text("# mine")
    done = CliRunner().invoke(cli, ["node", "setup"])
    assert done.exit_code == 0, done.exception
    assert f"ExecStart={ours}/python " in unit.read_text()
    assert (machine.etc / "dfs.toml").read_text() == "# mine"
    machine.called.unlink()
    trio.run(here.prepare)
    assert "systemctl" not in machine.called.read_text(), "nothing has changed"


def test_setup_makes_vpns_outlast_the_mounts(machine):
    assert CliRunner().invoke(cli, ["node", "setup"]).exit_code == 0
    drop_in = here.UNITS / "wg-quick@.service.d/dfs.conf"
    assert drop_in.read_text().endswith("\n[Unit]\nBefore=dfs-shutdown.service\n")


def test_setup_protects_the_mount_points_of_the_next_boot(machine, monkeypatch, tmp_path):
    protected = []
    monkeypatch.setattr(here, "try_to_protect", protected.append)
    (here.UNITS / "multi-user.target.wants").mkdir(parents=True)
    (here.UNITS / "multi-user.target.wants/dfs-mount@my.photos.service").touch()
    entries = ("v /a\\040b dfs _netdev", "v /by-user dfs noauto,user", "/dev/x /disk ext4 defaults")
    (tmp_path / "fstab").write_text("".join(f"{entry} 0 0\n" for entry in entries))
    assert CliRunner().invoke(cli, ["node", "setup"]).exit_code == 0
    assert list(map(str, protected)) == ["/mnt/dfs/my.photos", "/a b"]


def test_only_a_new_directory_or_an_empty_disk_is_chowned_to_the_daemons(machine, monkeypatch):
    owners = []
    monkeypatch.setattr("shutil.chown", lambda path, *_: owners.append(path.name))
    for name, content in (("new", "lost+found"), ("used", "metadata")):
        (machine.lib / name / content).mkdir(parents=True)
        here.chown_node_directory(name)
    here.chown_node_directory("none")
    assert owners == ["new", "none"]


@pytest.mark.parametrize(
    ("machines", "expected"),
    [
        (["10.0.0.1", ""], "'' is not a valid machine"),
        (["tcp://10.0.0.1:7401"], "is not a valid machine"),
        (["10.0.0.1:7401"], "is not a valid machine"),
        (["127.0.0.1"], "at which the other machines reach it"),
        (["a", "x=a"], "named twice"),
    ],
)
def test_an_invalid_machine_list_is_refused(machines, expected):
    with pytest.raises(ConfigError, match=expected):
        members(machines)


def test_machines_become_nodes_with_zones():
    one, two = members(["10.0.0.1", "a=fd00::2"])
    assert (one.name, one.zone, one.metadata_addr) == ("node1", "node1", "tcp://10.0.0.1:7401")
    assert (two.name, two.zone, two.chunk_addr) == ("node2", "a", "tcp://[fd00::2]:7402")


def test_options_that_make_another_cluster_are_refused():
    done = CliRunner().invoke(cli, ["cluster", "init", "--nodes=3", "--machines=a,b"])
    assert done.exit_code == 2
    assert "--nodes and --machines cannot be used together" in done.output


@pytest.mark.parametrize(
    ("name", "records", "refused"),
    [
        ("far", (0, 0, 0), False),
        ("far", (0, 0, None), False),
        ("far", (0, None, None), True),  # the two that are down may be a majority with it
        ("far", (0, 0, 1), True),  # it has started, although the gossip has forgotten that
        ("node2", (0, 0, 0), True),  # nodes that came after it prove nothing
    ],
)
def test_a_replica_starts_empty_only_if_it_has_never_started(
    cluster, machine, name, records, refused
):
    cluster.map = cluster.map.successor(cluster.map.nodes, voters=[1, 2, 4])
    boots = {cluster.address(f"node{i}"): boot for i, boot in enumerate(records, 1)}
    cluster.down = {address for address, boot in boots.items() if boot is None}
    cluster.answers["node.boot"] = lambda address, _args: (boots.get(address, 0), b"")
    result = run(cluster, "--insecure-listen-any", name=name)
    assert (f"{name} has served before" in str(result.exception)) == refused
    assert result.exit_code == refused
    assert {args[2] for _, method, args in cluster.asked if method == "node.boot"} == {0}


@pytest.mark.full
@pytest.mark.parametrize("old", ["member", "operator", "damaged", "staged", "leaving", "banned"])
def test_only_the_credential_of_a_removed_node_is_replaced(cluster, machine, invited, old):
    authority = CertificateAuthority.create(cluster.map.cluster_id)
    before = issue(authority, cluster.map.node(2)).credential
    edits = [Remove("node2"), *(SetWeight("far", role, 1.0) for role in ROLES)]
    if old == "operator":
        before = authority.credential(operator(cluster.map).uri())
    elif old == "damaged":
        before = before[:100]
    elif old == "staged":
        trio.run(Membership(cluster.client()).stage, edits)
    elif old != "member":
        cluster.map = apply_edits(cluster.map, edits)
        while old == "banned" and cluster.map.transition is not None:
            cluster.map = cluster.map.step(METADATA if cluster.map.phase(METADATA) else CHUNK)
    cluster.answers["node.boot"] = (0, b"")
    file = machine.etc / "credential.pem"
    machine.etc.mkdir()
    file.write_bytes(before)
    file.chmod(0o640)
    result = invoke("far", invited[0])
    assert result.exit_code == 0, result.exception
    if old in ("member", "operator", "damaged"):
        assert file.read_bytes() == before
    else:
        new = subject_of(NodeCredentials(file.read_bytes(), b""))
        assert new.name == cluster.map.node(4).node_id.hex()
    assert file.stat().st_mode & 0o777 == 0o640


def test_format_reads_the_boot_records_as_a_node(cluster, tmp_path, monkeypatch):
    """A secure cluster refuses `node.boot` to operators, which made a new voter look used."""
    cluster.map = cluster.map.successor(cluster.map.nodes, voters=[1, 2, 4])
    cluster.answers["node.boot"] = (0, b"")

    async def as_operator(address, method, *args, **options):
        if method == "node.boot":
            raise Forbidden("only nodes may call this")
        return await cluster.call(address, method, *args, **options)

    @contextlib.asynccontextmanager
    async def endpoint(_map, _directory, credential=None):
        yield cluster if credential else SimpleNamespace(call=as_operator)

    monkeypatch.setattr("dfs.admin.nodes.endpoint", endpoint)
    (tmp_path / "map").write_bytes(cluster.map.encode())
    (tmp_path / "ca").write_bytes(CertificateAuthority.create(cluster.map.cluster_id).pem)
    words = [
        "node",
        "format",
        f"--cluster-map={tmp_path}/map",
        "--name=far",
        f"--data={tmp_path}/d",
    ]
    assert "the cluster is in use" in str(CliRunner().invoke(cli, words).exception)
    assert CliRunner().invoke(cli, [*words, f"--authority={tmp_path}/ca"]).exception is None


def test_a_join_keeps_a_credential_in_the_cluster_file_private(cluster, machine, invited):
    authority = CertificateAuthority.create(cluster.map.cluster_id)
    credential = authority.credential(operator(cluster.map).uri())
    machine.etc.mkdir()
    file = machine.etc / "cluster.json"
    file.write_bytes(portable_credential_file(cluster.map, credential))
    file.chmod(0o600)
    text, _ = invited
    result = invoke("far", text)
    assert result.exit_code == 0, result.exception
    assert file.stat().st_mode & 0o777 == 0o600
    assert file.read_bytes().endswith(credential)
    assert "contains a credential" in result.stderr


@pytest.mark.parametrize(
    "text",
    [
        "DFS_S3_OPTIONS=--workers=2",
        "DFS_S3_OPTIONS=--insecure-listen-any\n",
        "DFS_METADATA_OPTIONS=--insecure-listen-any\n",
        "# DFS_DAEMON_OPTIONS=--insecure-listen-any\n",
        "  ;DFS_DAEMON_OPTIONS=--insecure-listen-any\n",
    ],
)
def test_the_permission_to_listen_is_added_on_a_line_of_its_own(cluster, machine, text):
    *others, far = cluster.map.nodes
    far = replace(far, chunk_addr="tcp://10.0.0.9:7402")
    cluster.map = cluster.map.successor([*others, far], voters=[1, 2, 3])
    machine.etc.mkdir()
    file = machine.etc / "dfs.env"
    file.write_text(text)
    assert "pass --insecure-listen-any" in str(run(cluster).exception)
    assert run(cluster, "--insecure-listen-any").exit_code == 0
    assert file.read_text() == f"{text.rstrip()}\nDFS_DAEMON_OPTIONS=--insecure-listen-any\n"


@pytest.mark.parametrize(
    "text",
    [
        'DFS_DAEMON_OPTIONS="--log-level debug\n  --insecure-listen-any"',
        "DFS_DAEMON_OPTIONS=--log-level debug \\\n  --insecure-listen-any\n",
        "DFS_METADATA_OPTIONS=--insecure-listen-any\nDFS_CHUNKSERVER_OPTIONS=--insecure-listen-any",
    ],
)
def test_an_existing_permission_to_listen_is_recognized(cluster, machine, text):
    machine.etc.mkdir()
    (machine.etc / "dfs.env").write_text(text)
    assert run(cluster).exit_code == 0
    assert (machine.etc / "dfs.env").read_text() == text

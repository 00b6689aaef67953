"""Commands that need no cluster: usage, errors, plans and reports."""

import json
import os
import re
import subprocess
import sys
import types

import click
import pytest
from click.testing import CliRunner

from dfs.admin.membership.spec import local_nodes
from dfs.admin.nodes import partitions_without_quorum, system_genesis
from dfs.admin.status import summarise
from dfs.base.formatting import human_size
from dfs.base.ids import SYSTEM_VOLUME
from dfs.cli.cluster.plan import words
from dfs.cli.commands import COMMANDS, cli
from dfs.cli.common import invocation
from dfs.cli.monitoring import sim_cmd
from dfs.cli.monitoring.status import _version_lines as version_lines
from dfs.cli.runner import run as run_to_end
from dfs.cli.volumes import fsck_cmd
from dfs.client import opening
from dfs.client.check.clients import UnreportedClient
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, ReplicationParams
from dfs.cluster.placement import TOLERANCE, Placer, balance
from dfs.cluster.tables import candidates
from dfs.errors import ConfigError, NoQuorum, Unreachable
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.volume import entries

CLUSTER = ClusterMap.create(bytes(range(16)), local_nodes(3, 3, 7400))


def run(*args, env=None):
    """Run in this process; returns click's `Result`."""
    return CliRunner().invoke(cli, [*map(str, args)], env={"DFS_CLUSTER": None, **(env or {})})


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_help(name):
    result = run(name, "--help")
    assert result.exit_code == 0, result.output
    assert "Usage:" in result.output


def test_help_lists_each_command_once_under_a_heading():
    sections = re.split(r"^\S.* commands:$", run("--help").output, flags=re.MULTILINE)[1:]
    listed = [re.findall(r"^  (\S+)", section, re.MULTILINE) for section in sections]
    assert [name for names in listed for name in names] == list(COMMANDS)
    assert "volume quota mount umount mount-point saved-changes warmup s3".split() in listed  # noqa: SIM905


def test_every_option_is_explained_and_no_summary_is_cut_off():
    def check(command, path):
        for option in command.params:
            assert not isinstance(option, click.Option) or option.help, (path, option.name)
        if isinstance(command, click.Group):
            assert "...\n" not in run(*path, "--help").output.partition("ommands:")[2], path
            context = click.Context(command)
            for name in command.list_commands(context):
                check(command.get_command(context, name), [*path, name])

    check(cli, [])


def test_help_imports_nothing_heavy():
    code = (
        "import sys\nfrom dfs.cli.commands import cli\n"
        "cli.main(['--help'], standalone_mode=False)\n"
        "print('HEAVY', [m for m in ('trio', 'rich', 'msgpack', 'blake3') if m in sys.modules])\n"
        "print('COMMAND MODULES', [m for m in sys.modules if m.endswith('_cmd')])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert "HEAVY []" in done.stdout
    assert "COMMAND MODULES []" in done.stdout
    for name in COMMANDS:
        assert name in done.stdout


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (NoQuorum("no quorum: two\nnodes are down"), 1, "dfs: no quorum: two nodes are down\n"),
        (FileNotFoundError(2, "x", "/nope"), 1, "dfs: /nope: No such file or directory\n"),
        (
            ExceptionGroup("g", [NoQuorum("a"), ExceptionGroup("h", [NoQuorum("a")])]),
            1,
            "dfs: a\n",
        ),
        (click.UsageError("wrong"), 2, "Error: wrong\n"),
        (click.UsageError("no \x1b[2J"), 2, "Error: no \\x1b[2J\n"),
        (click.ClickException("bad"), 1, "dfs: bad\n"),
        (invocation.Interrupted(15), 143, "dfs: interrupted\n"),
    ],
)
def test_errors_are_one_line_and_a_status(monkeypatch, capsys, error, status, text):
    def fail(*_args, **_kw):
        raise error

    monkeypatch.setattr(cli, "main", fail)
    assert run_to_end([]) == status
    assert capsys.readouterr().err == text


@pytest.mark.parametrize(
    ("typed", "text"),
    [
        (["du"], "Error: Missing argument 'VOLUME:/PATH...'."),
        (
            ["ls", "photos"],
            "Error: Invalid value for 'VOLUME:/PATH': 'photos' is not a path in a volume",
        ),
        (["du", "--jso", "v:/"], "Did you mean"),
    ],
)
def test_wrong_usage_names_what_is_wrong(capsys, typed, text):
    assert run_to_end(typed) == 2
    assert text in capsys.readouterr().err


def test_a_group_alone_shows_its_help_once(capsys):
    assert run_to_end(["gc"]) in (0, 2)  # depends on the version of click
    reported = "".join(capsys.readouterr())
    assert reported.startswith("Usage: dfs gc [OPTIONS] COMMAND")
    assert reported.count("Usage: ") == 1


def test_an_empty_restore_point_option_is_refused(capsys):
    for option in ("--at", "--snapshot", "--from"):
        assert run_to_end(["send", "photos", option, "", "-o", "stream"]) == 2
        assert f"Invalid value for '{option}': the value is empty" in capsys.readouterr().err


def test_a_defect_is_shown_with_its_traceback(monkeypatch):
    def fail(*_args, **_kw):
        raise ZeroDivisionError

    monkeypatch.setattr(cli, "main", fail)
    with pytest.raises(ZeroDivisionError):
        run_to_end([])


def test_fsck_escapes_control_characters_in_names(monkeypatch):
    report = types.SimpleNamespace(lines=lambda: ["  lost: /a\x1b[2J"], status=4)
    monkeypatch.setattr(fsck_cmd, "run_async", lambda _: report)
    result = run("fsck", "v")
    assert (result.exit_code, result.output) == (4, "  lost: /a\\x1b[2J\n")


def test_choice_of_the_cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with click.Context(cli) as ctx:
        ctx.params = {}
        with pytest.raises(ConfigError, match="no cluster is chosen"):
            invocation.cluster_file(None)
        (tmp_path / "cluster.json").write_text("{}")
        assert invocation.cluster_file(None).name == "cluster.json"
        (tmp_path / ".demo").mkdir()
        (tmp_path / ".demo" / "cluster.json").write_text("{}")
        assert str(invocation.cluster_file(None)) == ".demo/cluster.json"
        ctx.params = {"cluster_path": str(tmp_path)}
        assert invocation.cluster_file(None) == tmp_path / "cluster.json"
        with pytest.raises(ConfigError, match="there is no cluster file"):
            invocation.cluster_file("elsewhere")


@pytest.mark.full
def test_init_makes_a_cluster_and_refuses_to_make_it_twice(tmp_path):
    result = run("cluster", "init", "--dir", tmp_path / "c", "--nodes", 4, "--base-port", 9000)
    assert result.exit_code == 0, result.output
    ref = json.loads((tmp_path / "c" / "cluster.json").read_text())
    assert ref["format"] == 1
    assert ref["seeds"][0] == "tcp://127.0.0.1:9000"
    assert len(ref["seeds"]) == 4
    again = run("cluster", "init", "--dir", tmp_path / "c")
    assert isinstance(again.exception, ConfigError)


def test_init_and_format_from_a_spec(tmp_path):
    spec = tmp_path / "c.json"
    nodes = [
        {"name": n, "metadata_addr": f"10.0.0.{i}:1", "chunk_addr": f"10.0.0.{i}:2"}
        for i, n in enumerate("abc", 1)
    ]
    spec.write_text(json.dumps({"nodes": nodes}))
    result = run("cluster", "init", "--dir", tmp_path / "c", "--spec", spec)
    assert "dfs node format" in result.output
    assert not (tmp_path / "c" / "a").exists()
    # The node is new, so the cluster is not asked whether it has served before.
    format_ = ["node", "format", "--new", "--cluster-map", tmp_path / "c" / "map", "--data"]
    made = [*format_, tmp_path / "d"]
    assert "made" in run(*made, "--name", "a").output
    assert "already" in run(*made, "--name", "a").output
    assert isinstance(run(*made, "--name", "b").exception, ConfigError)
    assert isinstance(run(*made, "--name", "z").exception, ConfigError)


@pytest.mark.needs("root")
def test_root_is_warned_if_another_user_cannot_read_the_new_files(tmp_path):
    known = tmp_path / "map"
    known.write_bytes(CLUSTER.encode())
    (tmp_path / "lib").mkdir()
    os.chown(tmp_path / "lib", 12345, 12345)
    made = ["node", "format", "--new", "--cluster-map", known, "--name", "node1", "--data"]
    assert run(*made, tmp_path / "own").stderr == ""
    assert f"chown -R 12345 {tmp_path}/lib/node1" in run(*made, tmp_path / "lib/node1").stderr


@pytest.mark.full
def test_plan_warns_about_replicas_that_share_a_zone():
    good = local_nodes(3, 3, 7400)
    found = candidates(good, CHUNK)
    lines = words(good, balance(found, Placer(found).table(3)), ReplicationParams())
    assert not any("WARNING" in line for line in lines)
    bad = local_nodes(4, 2, 7400)
    found = candidates(bad, CHUNK)
    lines = words(bad, balance(found, Placer(found).table(3)), ReplicationParams())
    assert "4096 of 4096 partitions have two copies in one zone (2 zones)" in lines[0]
    report = json.loads(run("cluster", "plan", "--nodes", 5, "--json").stdout)
    assert sum(n["partitions"] for n in report["chunk"]["nodes"]) == 3 * 4096
    assert run("cluster", "plan", "--nodes", 1).exit_code == 0


@pytest.mark.full
def test_a_plan_has_the_even_shares_that_a_map_has():
    report = json.loads(run("cluster", "plan", "--nodes", 30, "--zones", 5, "--json").stdout)
    for role in (METADATA, CHUNK):
        assert max(abs(node["deviation"]) for node in report[role]["nodes"]) <= TOLERANCE


def answers(down=()):
    """The status reply or error of each daemon, by (node number, role)."""
    up = {"role": "x", "map_epoch": 1, "used": 5, "disk_free": 7, "uptime": 1.0}
    return {
        (n, role): Unreachable("refused") if (n, role) in down else dict(up)
        for n in (1, 2, 3)
        for role in (METADATA, CHUNK)
    }


def test_status_of_a_healthy_cluster():
    reported = answers()
    # Each tuple is (volume ID, last journal entry, leader or None).
    reported[1, METADATA]["volumes"] = ((SYSTEM_VOLUME, 4, None), (b"v" * 16, 9, 2))
    reported[2, METADATA]["volumes"] = ((SYSTEM_VOLUME, 5, 3),)
    reported[3, CHUNK].update(errors=(("corrupt copy", 2),), quarantined=1)
    report = summarise(CLUSTER, reported)
    assert report["available"]
    assert [n["name"] for n in report["nodes"]] == ["node1", "node2", "node3"]
    assert report["nodes"][0]["roles"]["chunkserver"]["up"]
    assert report["nodes"][0]["roles"]["metadata"]["used"] == 5
    assert report["volumes"] == [
        {"id": "00" * 16, "system": True, "seq": 5, "owner": 3},
        {"id": (b"v" * 16).hex(), "system": False, "seq": 9, "owner": 2},
    ]
    assert report["errors"] == [
        {"node": "node3", "role": "chunkserver", "text": "corrupt copy", "count": 2}
    ]
    assert report["quarantined"] == 1


def test_status_without_quorum():
    one_down = summarise(CLUSTER, answers({(1, METADATA), (2, CHUNK)}))
    assert one_down["available"]
    assert one_down["nodes"][0]["roles"]["metadata"] == {
        "up": False,
        "out": False,
        "address": "tcp://127.0.0.1:7400",
        "error": "refused",
    }
    assert one_down["redundancy"] is None
    two_down = summarise(CLUSTER, answers({(1, METADATA), (2, METADATA)}))
    assert not two_down["available"]
    assert two_down["partitions_without_quorum"] == {METADATA: 4096, CHUNK: 0}
    five = ClusterMap.create(bytes(16), local_nodes(5, 5, 7400))
    up = [(n, role) for n in (1, 2, 3) for role in (METADATA, CHUNK)]
    lost = partitions_without_quorum(five, up)
    assert 0 < lost[METADATA] < 4096


def test_a_node_with_another_map_is_reported():
    reported = answers()
    reported[2, CHUNK]["map_epoch"] = 3
    (error,) = summarise(CLUSTER, reported)["errors"]
    assert "epoch 3" in error["text"]


def test_the_system_genesis_is_a_function_of_the_map():
    first = system_genesis(CLUSTER)
    assert system_genesis(ClusterMap.decode(CLUSTER.encode())) == first
    entry = entries.decode(first)
    params, version, members = entry.body
    assert (entry.kind, entry.stamp, version) == (entries.GENESIS, 1, 1)
    assert members == (1, 2, 3)
    assert len(params["salt"]) == 16
    other = ClusterMap.create(bytes(16), local_nodes(3, 3, 7400))
    assert system_genesis(other) != first


# -------------------------------------------------------------------------------------------- sim


@pytest.fixture
def scenario(monkeypatch):
    def simulate(seed, mutant=None):
        """Run one simulation."""
        return [f"bad {mutant}"] if mutant and seed % 2 else []

    module = types.SimpleNamespace(
        __doc__="A toy.\nMore.", NAME="toy", MUTANTS={"odd": "odd seeds fail"}, run=simulate
    )
    monkeypatch.setattr(sim_cmd, "scenarios", lambda: {"toy": module})


@pytest.mark.usefixtures("scenario")
def test_sim_runs_a_scenario():
    good = run("sim", "--scenario", "toy", "--seeds", "1..4")
    assert (good.exit_code, good.output) == (0, "4 seeds, 0 violations\n")
    bad = run("sim", "--scenario", "toy", "--seeds", "1..4", "--mutant", "odd")
    assert bad.exit_code == 1
    assert bad.output == "seed 1: bad odd\nseed 3: bad odd\n4 seeds, 2 violations\n"
    report = json.loads(
        run("sim", "--scenario", "toy", "--seeds", "3", "--mutant", "odd", "--json").output
    )
    assert report["violations"] == [{"seed": 3, "violation": "bad odd"}]
    assert "toy: A toy." in run("sim", "--list").output


@pytest.mark.usefixtures("scenario")
@pytest.mark.parametrize(
    "args",
    [
        ["--scenario", "nope"],
        [],
        ["--scenario", "toy", "--mutant", "even"],
        ["--scenario", "toy", "--seeds", "4..1"],
        ["--scenario", "toy", "--seeds", "x"],
    ],
)
def test_sim_usage(args):
    assert run("sim", *args).exit_code == 2


def test_human_size():
    shown = [human_size(n) for n in (0, 1023, 1024, 1536, 10 << 20, 250 << 30, 3 << 50)]
    assert shown == ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "10.0 MiB", "250 GiB", "3072 TiB"]


def test_commands_outlast_a_client_that_was_killed():
    """The killed client keeps its lease on the volume until the lease expires."""
    assert min(invocation.DEFAULT_TIMEOUT, opening.TIMEOUT) > SESSION_TIMEOUT + 3


def test_status_follows_a_rolling_upgrade():
    def shown():
        nodes = summarise(CLUSTER, reported)["nodes"]
        roles = [node["roles"]["metadata"] for node in nodes]
        return [(r["release"], r["commit"]) for r in roles], [*version_lines(nodes)][1:]

    reported, commit = answers({(3, CHUNK)}), "ab" * 20
    up = [answer for answer in reported.values() if isinstance(answer, dict)]
    for answer in up:
        answer["version"] = "0.1.0"
    reported[1, METADATA].update(version="0.3.0", commit=commit, lenient=False)
    # Release 0.2 also reports the version 0.1.0, and is recognized by the field `lenient`.
    reported[2, METADATA].update(lenient=False)
    assert shown() == (
        [("0.3", commit), ("0.2", None), ("0.1", None)],
        [
            "version 0.1: node1 chunkserver, node2 chunkserver, node3 metadata",
            "version 0.2: node2 metadata",
            "version 0.3.0 (commit abababababab): node1 metadata",
        ],
    )
    for answer in up:
        answer.update(version="0.3.0", commit=None)
    assert shown()[1] == ["version 0.3.0 (commit unknown): all daemons that are up"]


@pytest.mark.parametrize("flags", [(), ("--json",)], ids=str)
@pytest.mark.parametrize("truncated", [False, True])
def test_a_list_of_locks_that_stops_early_fails(tmp_path, monkeypatch, truncated, flags):
    (tmp_path / "cluster.json").write_text("{}")
    client = UnreportedClient("id", "name", "the reason", truncated)
    monkeypatch.setattr("dfs.cli.volumes.client_cmd.run_async", lambda *_: ([], [client]))
    result = run("--cluster", tmp_path, "locks", "v", *flags)
    assert (result.exit_code, "the reason" in result.stdout) == (int(truncated), True)

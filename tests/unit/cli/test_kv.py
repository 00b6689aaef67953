"""The output and errors of every `dfs kv` command, against an in-memory store."""

import json

import pytest
from click.testing import CliRunner

from dfs.base.ids import USER_SPACE
from dfs.cli.commands import cli
from dfs.cli.runner import run as run_to_end
from dfs.errors import ConfigError, InvalidArgument, NoQuorum, NotFound, UnknownMethod, Unreachable
from dfs.metadata.kv.format_switch import NEWEST
from tests.support.clusters.fakecluster import FakeCluster
from tests.support.protocol.kv_calls import named_args, put_reply

USAGE_ERROR = 2  # an exit code


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    made = FakeCluster()
    made.patch(monkeypatch, "dfs.admin.node_queries", "dfs.admin.doubtful_values")
    (tmp_path / "cluster.json").write_text("{}")
    monkeypatch.setenv("DFS_CLUSTER", str(tmp_path))
    return made


def run(*args, stdin=None, fails=None):
    """The result of a command; `fails` is the error it must end with."""
    result = CliRunner().invoke(cli, [*args], input=stdin)
    if fails is None:
        assert result.exit_code == 0, (result.output, result.exception)
    else:
        assert isinstance(result.exception, fails), (result.output, result.exception)
    return result


def last_request(cluster):
    _address, method, args = cluster.asked[-1]
    return named_args(method, args)


def shown_context(result):
    return result.stderr.split("--context ")[1].split()[0]


def test_put_get_delete(cluster):
    assert run("kv", "put", "colour", "blue").stdout == "ok: durable on 3 nodes\n"
    assert cluster.registers[USER_SPACE, b"colour"] == (b"blue",)
    assert run("kv", "get", "colour").stdout == "blue"
    assert run("kv", "delete", "colour").stdout == "ok: durable on 3 nodes\n"
    error = run("kv", "get", "colour", fails=NotFound)
    assert str(error.exception) == "the key colour has no value"
    assert json.loads(run("kv", "get", "colour", "--json").stdout)["values"] == []


def test_a_scan_for_keys_leaves_the_values_out_of_its_json(cluster):
    run("kv", "put", "colour", "blue")
    assert json.loads(run("kv", "scan", "--keys", "--json").stdout) == [{"key": "colour"}]


def test_a_missing_key_is_one_line_and_status_one(cluster, capsys):
    assert run_to_end(["kv", "get", "nothing\n"]) == 1
    assert capsys.readouterr().err == "dfs: the key nothing\\n has no value\n"


def test_hinted_writes_are_reported(cluster):
    cluster.answers["kv.put"] = put_reply(context=b"c", acked=(1, 2), hinted=(3,))
    assert run("kv", "put", "k", "v").stdout == "ok: durable on 2 nodes, a hint for 1 node\n"
    report = json.loads(run("kv", "put", "k", "v", "--json").stdout)
    assert report["info"] == {"acked": [1, 2], "hinted": [3]}


def test_siblings_are_shown_with_a_context_that_resolves_them(cluster):
    run("kv", "put", "k", "one")
    run("kv", "put", "k", "two", "--blind")
    found = run("kv", "get", "k")
    assert found.stdout == "two\none\n"
    assert "2 siblings; resolve: dfs kv put k VALUE --context " in found.stderr
    run("kv", "put", "k", "both", "--context", shown_context(found))
    assert cluster.registers[USER_SPACE, b"k"] == (b"both",)
    assert last_request(cluster).context == b"seen 2"
    again = json.loads(run("kv", "get", "k", "--json").stdout)
    assert (again["key"], again["values"]) == ("k", ["both"])
    run("kv", "delete", "k", "--context", again["context"])
    delete = last_request(cluster)
    assert (delete.value, delete.context) == (None, b"seen 1")


def test_contexts_of_other_keys_and_garbage_are_refused(cluster):
    run("kv", "put", "k", "one")
    run("kv", "put", "k", "two", "--blind")
    context = shown_context(run("kv", "get", "k"))
    for key, given in (("other", context), ("k", "AAAA"), ("k", ""), ("k", "?!"), ("k", "é")):
        for command in (("put", key, "v"), ("delete", key)):
            error = run("kv", *command, "--context", given, fails=InvalidArgument)
            assert f"is not a context of the key {key}: use the one that `dfs kv get` shows" in str(
                error.exception
            )
    assert cluster.registers[USER_SPACE, b"k"] == (b"two", b"one")
    error = run("kv", "put", "k", "v", "--blind", "--context", context, fails=InvalidArgument)
    assert "--blind and --context cannot be used together" in str(error.exception)


def test_binary_keys_and_values(cluster):
    run("kv", "put", "--hex", "00ff", "fe01")
    assert cluster.registers == {(USER_SPACE, b"\0\xff"): (b"\xfe\x01",)}
    assert run("kv", "get", "--hex", "00ff").stdout == "fe01\n"
    report = json.loads(run("kv", "get", "--hex", "00FF", "--json").stdout)
    assert (report["key"], report["values"]) == ({"hex": "00ff"}, [{"hex": "fe01"}])
    assert run("kv", "scan", "--hex", "00").stdout == "00ff\tfe01\n"
    assert run("kv", "scan").stdout == "\\x00\\\\xff\t(2 B of binary data)\n"
    run("kv", "put", "--hex", "00ff", "02", "--blind")
    found = run("kv", "get", "--hex", "00ff")
    assert found.stdout == "02\nfe01\n"
    assert "dfs kv put --hex 00ff VALUE --context " in found.stderr
    run("kv", "put", "--hex", "00ff", "-", stdin=b"\x80raw")
    assert cluster.registers[USER_SPACE, b"\0\xff"] == (b"\x80raw",)
    run("kv", "delete", "--hex", "00ff")
    assert cluster.registers[USER_SPACE, b"\0\xff"] == ()
    for command, what in (
        (("get", "--hex", "xy"), "the key 'xy'"),
        (("put", "--hex", "00", "0"), "the value '0'"),
        (("delete", "--hex", "0"), "the key '0'"),
        (("scan", "--hex", "g"), "the prefix 'g'"),
    ):
        error = run("kv", *command, fails=InvalidArgument)
        assert str(error.exception) == f"{what} is not hexadecimal, which --hex requires"


def test_values_are_written_as_they_are(cluster):
    run("kv", "put", "photo", "-", stdin=b"\xff\xd8\n")
    result = run("kv", "get", "photo")
    assert result.stdout_bytes == b"\xff\xd8\n"
    run("kv", "put", "a key", "x")
    run("kv", "put", "a key", "y", "--blind")
    assert "dfs kv put 'a key' VALUE" in run("kv", "get", "a key").stderr


def test_scan(cluster):
    for name in ("b", "a", "ab"):
        run("kv", "put", name, f"value of {name}")
    assert run("kv", "scan").stdout == "a\tvalue of a\nab\tvalue of ab\nb\tvalue of b\n"
    assert run("kv", "scan", "a", "--keys").stdout == "a\nab\n"
    limited = run("kv", "scan", "--limit", "2", fails=SystemExit)
    assert limited.stdout.count("\n") == 2
    assert limited.stderr == "there are more than 2 keys: raise --limit to see more\n"
    report = json.loads(run("kv", "scan", "b", "--json").stdout)
    assert [(e["key"], e["values"]) for e in report] == [("b", ["value of b"])]
    assert run("kv", "scan", "zzz").stdout == ""


@pytest.mark.parametrize("flags", [(), ("--json",), ("--keys",)], ids=str)
def test_a_scan_that_stops_at_the_default_limit_fails(cluster, monkeypatch, flags):
    monkeypatch.setattr("dfs.cli.keys.kv_cmd.SCAN_LIMIT", 2)
    for name in "ab":
        run("kv", "put", name, "value")
    run("kv", "scan", *flags)
    run("kv", "put", "c", "value")
    assert run("kv", "scan", *flags, fails=SystemExit).exit_code == 1


def test_options_reach_the_coordinator(cluster):
    run("kv", "put", "k", "v", "--level", "all", "--w", "2", "--pw", "0", "--eventual")
    options = dict(last_request(cluster).options)
    assert len(options.pop("request")) == 16
    assert options == {"level": "all", "w": 2, "pw": 0, "eventual": True}
    run("kv", "get", "k", "--r", "1", "--n", "3", "--pr", "0")
    assert last_request(cluster).options == {"r": 1, "n": 3, "pr": 0}
    assert CliRunner().invoke(cli, ["kv", "get", "k", "--level", "most"]).exit_code == USAGE_ERROR
    assert CliRunner().invoke(cli, ["kv", "get", "k", "--r", "-1"]).exit_code == USAGE_ERROR


def test_errors_of_the_cluster_come_through(cluster):
    cluster.answers["kv.get"] = NoQuorum("1 of 2 homes answered")
    assert "1 of 2 homes" in str(run("kv", "get", "k", fails=NoQuorum).exception)
    run("kv", "get", "", fails=InvalidArgument)
    run("kv", "put", "k" * 1025, "v", fails=InvalidArgument)
    error = run("kv", "put", "k", "-", stdin=b"x" * ((1 << 20) + 1), fails=InvalidArgument)
    assert "store large data in a volume" in str(error.exception)


# -------------------------------------------------------------------------------------------- lsm

LSM = {
    "levels": [
        {
            "level": 0, "runs": 1, "tables": 2, "bytes": 2048, "entries": 10, "tombstones": 1,
            "filter_bits_per_key": 9.5, "filter_hits": 7, "filter_negatives": 5,
            "filter_false_positives": 1,
        }
    ],
    "write_amplification": 3.25, "space_amplification": 1.5, "cache_hit_rate": 0.5,
    "memory": {
        "total": 4096, "budget": 8192, "memtables": 1024, "cache": 1024, "indexes": 1024,
        "snapshots": 0,
    },
    "log": {"segments": 2, "bytes": 100, "unsynced_bytes": 0},
    "reserve": {"missing": 0},
    "flushes": 1, "merges": 0, "frozen_memtables": 0, "pending_merge": 0,
    "quarantined": (), "lost": (),
}  # fmt: skip


def test_upgrade_prints_the_format(cluster):
    cluster.answers["node.releases"] = ((),)
    cluster.answers["kv.upgrade"] = (NEWEST,)
    assert json.loads(run("kv", "upgrade", "--json").stdout) == {"format": 4}


def test_upgrade_lets_no_node_switch_that_cannot_check_the_clients(cluster):
    cluster.answers["node.releases"] = UnknownMethod("node.releases")
    cluster.answers["kv.upgrade"] = (NEWEST,)
    cluster.answers["node.format"] = (False,)
    refused = run("kv", "upgrade", fails=ConfigError)
    assert "node1 runs an older release" in str(refused.exception)
    cluster.answers["node.format"] = (True,)
    assert json.loads(run("kv", "upgrade", "--json").stdout) == {"format": 4}


def test_lsm_shows_every_node_or_one(cluster):
    cluster.answers["node.lsm"] = lambda _address, _args: (LSM,)
    text = run("kv", "lsm").stdout
    for node in ("node1", "node2", "node3"):
        assert node in text
    assert "amplification  write 3.25, space at most 1.50" in text
    assert "hit rate 50.0%" in text
    assert "2 segments, 100 B" in text
    assert "1 flush, 0 merges" in text
    assert "QUARANTINED" not in text
    assert "node2" not in run("kv", "lsm", "node1").stdout
    assert json.loads(run("kv", "lsm", "--json").stdout)["node1"]["flushes"] == 1
    error = run("kv", "lsm", "nobody", fails=ConfigError)
    assert (
        str(error.exception)
        == "there is no metadata node nobody; the metadata nodes are node1, node2, node3"
    )


def test_lsm_reports_damage_full_disks_and_unresponsive_nodes(cluster):
    bad = {
        **LSM, "quarantined": ("7.sst",), "lost": ((b"a", b"b", "7.sst"),),
        "reserve": {"missing": 5},
    }  # fmt: skip
    cluster.answers["node.lsm"] = lambda _address, _args: (bad,)
    cluster.down.add(cluster.address("node2"))
    text = run("kv", "lsm").stdout
    assert "QUARANTINED    7.sst" in text
    assert "LOST           b'a' to b'b' of 7.sst: fetching from other replicas" in text
    assert "FULL DISK" in text
    assert "node2: tcp://127.0.0.1:7402: connection refused" in text
    report = json.loads(run("kv", "lsm", "--json").stdout)
    assert "refused" in report["node2"]["error"]
    assert report["node1"]["lost"] == [["61", "62", "7.sst"]]


# ------------------------------------------------------------------------------------------ hints


def kept(node, count, **more):
    """A row of `hints.list`: the writes that are kept for a node that has missed them."""
    return {
        "node": node, "count": count, "bytes": 2048 * count, "age": 12.0, "dirty": False,
        "stored": 5, "delivered": 2, "dropped": 1, "lasting": True, **more,
    }  # fmt: skip


def test_hints_list(cluster):
    held = {
        cluster.address("node1"): (kept(node=3, count=2), kept(node=17, count=0, dirty=True)),
        cluster.address("node2"): (),
        cluster.address("node3"): (),
    }
    cluster.answers["hints.list"] = lambda address, _args: (held[address],)
    rows = [line.split() for line in run("hints", "list").stdout.splitlines()]
    assert rows[1] == ["node1", "node3", "2", "4.0", "KiB", "12", "s", "5", "2", "1"]
    assert rows[2][:3] == ["node1", "17", "0"]
    assert rows[2][-3:] == ["left", "to", "anti-entropy"]
    report = json.loads(run("hints", "list", "--json").stdout)
    assert [t["target"] for t in report[0]["targets"]] == ["node3", "17"]
    assert report[1] == {"node": "node2", "targets": []}
    assert run("hints", "list", "node2").stdout == "no hints are kept\n"
    cluster.down.add(cluster.address("node1"))
    silent = CliRunner().invoke(cli, ["hints", "list"])
    assert silent.exit_code == 1
    assert "node1: tcp://127.0.0.1:7400: connection refused" in silent.stdout
    silent = CliRunner().invoke(cli, ["hints", "list", "--json"])
    assert "refused" in json.loads(silent.stdout)[0]["error"]
    error = run("hints", "list", "nobody", fails=ConfigError)
    assert "there is no metadata node nobody" in str(error.exception)


def test_hints_drop(cluster):
    held = {
        cluster.address("node1"): (kept(node=3, count=2), kept(node=17, count=1)),
        cluster.address("node2"): (kept(node=3, count=3),),
        cluster.address("node3"): (),
    }
    dropped = []

    def drop(address, args):
        (target,) = args
        dropped.append((address, target))
        return (next(t["count"] for t in held[address] if t["node"] == target),)

    cluster.answers["hints.list"] = lambda address, _args: (held[address],)
    cluster.answers["hints.drop"] = drop
    text = run("hints", "drop", "node3").stdout
    assert text == (
        "dropped 5 hints for node3 (2 at node1, 3 at node2); anti-entropy will bring the node up to date\n"
    )
    assert run("hints", "drop", "17").stdout.startswith("dropped 1 hint for 17 (1 at node1)")
    assert run("hints", "drop", "node3", "--at", "node2").stdout.startswith("dropped 3 hints")
    assert dropped[-1] == (cluster.address("node2"), 3)
    error = run("hints", "drop", "nobody", fails=InvalidArgument)
    assert "there is no node nobody; the nodes are node1, node2, node3" in str(error.exception)
    cluster.down.add(cluster.address("node1"))
    error = run("hints", "drop", "17", fails=NotFound)
    assert "no node that answers keeps hints for 17 (node1: " in str(error.exception)
    found = run("hints", "drop", "node3")
    assert "not asked: node1: " in found.stderr
    run("hints", "drop", "node1", "--at", "nobody", fails=ConfigError)


def test_hints_drop_says_what_it_keeps_and_what_an_older_node_may_lose(cluster):
    held = {cluster.address("node1"): (kept(node=3, count=2),)}
    held[cluster.address("node2")] = (kept(node=3, count=1, lasting=None),)
    cluster.answers["hints.list"] = lambda address, _args: (held.get(address, ()),)
    cluster.answers["hints.drop"] = lambda address, _args: (address == cluster.address("node2"),)
    found = run("hints", "drop", "node3")
    assert "kept 2 hints for node3 (2 at node1) that may be the only copies" in found.stdout
    assert "node2 runs an older release" in found.stderr


def lists_as_doubtful(value):
    """An answer to `hints.doubtful`, which pages through values that may have been deleted."""

    def answer(_address, args):
        (after,) = args
        page = () if after else (value,)
        return (page,)

    return answer


def test_a_doubtful_value_is_exported_and_restored_once(cluster):
    value = {"id": b"i" * 12, "key": b"k", "type": "plain", "value": b"\xff", "written": 10**15}
    name = value["id"].hex()
    restore_flags = []

    def resolve(_address, args):
        _ids, restore = args
        restore_flags.append(restore)
        return (1,)

    cluster.answers["hints.doubtful"] = lists_as_doubtful(value)
    cluster.answers["hints.resolve"] = resolve
    assert run("hints", "doubtful").stdout.count(name) == 3
    exported = json.loads(run("hints", "doubtful", "node2", "--json").stdout)
    assert (exported["id"], exported["key"], exported["value"]) == (name, "k", {"hex": "ff"})
    assert run("hints", "restore", name).stdout == "restored 1 value\n"
    assert run("hints", "discard", "--all").stdout == "discarded 1 value\n"
    # Both commands reach all three nodes, but only the first request restores the value.
    assert restore_flags == [True] + [False] * 5
    run("hints", "restore", "00", fails=NotFound)
    run("hints", "restore", "no ID", fails=InvalidArgument)
    cluster.down.add(cluster.address("node1"))
    run("hints", "doubtful", fails=Unreachable)


def test_a_doubtful_record_of_the_cluster_can_only_be_discarded(cluster):
    value = {"id": b"i" * 12, "key": b"user/a", "type": "system", "value": b"", "written": 10**15}
    cluster.answers["hints.doubtful"] = lists_as_doubtful(value)
    cluster.answers["hints.resolve"] = lambda _address, _args: (1,)
    restored = run("hints", "restore", "--all")
    assert restored.stdout == "restored 0 values\n"
    assert "did not restore 1 record of the cluster itself" in restored.stderr
    run("hints", "restore", value["id"].hex(), fails=InvalidArgument)
    assert run("hints", "discard", "--all").stdout == "discarded 1 value\n"


def test_a_cluster_that_cannot_be_reached(cluster):
    cluster.down |= {n.metadata_addr for n in cluster.map.nodes}
    error = CliRunner().invoke(cli, ["--timeout", "0.3", "kv", "get", "k"])
    assert isinstance(error.exception, Unreachable)

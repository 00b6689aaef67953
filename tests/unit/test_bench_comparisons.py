"""The order of turns, the statistics and the checks of the benchmarks that compare systems.

A turn is one system running one step, which is a group of workloads. In a round, each system has
one turn at each step. A series is a set of rounds that are measured together.
"""

import importlib
import itertools
import os
import subprocess
import types
from pathlib import Path
from random import Random
from unittest import mock

import pytest

NAMES = ["GlusterFS", "MooseFS", "dfs"]


@pytest.fixture
def bench(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1] / "bench")
    names = (
        "results",
        "rivals",
        "sharing",
        "turns",
        "workload",
        "deployed.claims",
        "deployed.pod",
        "deployed.priorities",
        "deployed.probes",
    )
    modules = {name.rpartition(".")[2]: importlib.import_module(name) for name in names}
    return types.SimpleNamespace(**modules)


def saved(workload, *rounds, series=1, round_trip=0):
    """The rows of a workload. Each round has the rates of the first systems of `NAMES`."""
    common = {"w": workload, "unit": "u", "daemon_cpu_s": 1, "systems": NAMES, "conditions": "c"}
    common |= {"series": series, "round_trip": round_trip, "measured_ms": round_trip}
    return [
        common | {"run": run, "peer": name, "rate": rate}
        for run, rates in enumerate(rounds)
        for name, rate in zip(NAMES, rates, strict=False)
    ]


def test_three_rounds_give_each_system_each_position_after_the_local_disk(bench):
    turns = list(
        bench.rivals.schedule({"a": ["a"], "b": ["b"]}, ["local", *NAMES], runs=3, done=set())
    )
    systems = [system for _round, _step, system in turns]
    orders = [tuple(systems[i : i + 4]) for i in range(0, len(systems), 4)]
    assert sorted(orders) == [("local", *order) for order in itertools.permutations(NAMES)]
    for of_one_step in orders[::2], orders[1::2]:
        for position in 1, 2, 3:
            assert sorted(order[position] for order in of_one_step) == NAMES


def test_resuming_repeats_only_the_rounds_that_lack_a_workload(bench):
    done = {("a", 0), ("b", 0), ("a", 1)}  # (workload, round)
    steps = {"a,b": ["a", "b"], "unwanted": []}
    assert list(bench.rivals.schedule(steps, ["dfs"], runs=2, done=done)) == [(1, "a,b", "dfs")]


def test_the_groups_have_every_workload_once_in_the_order_of_execution(bench):
    groups = [group.split(",") for group in bench.rivals.GROUPS]
    order = bench.rivals.SINGLE
    assert sorted(itertools.chain(*groups)) == sorted(order)
    assert groups == [sorted(group, key=order.index) for group in groups]
    assert bench.rivals.needed("untar,cp_r,rm_rf", {"cp_r"}) == ["untar", "cp_r"]


def test_a_machine_that_slows_down_between_two_turns_favours_no_version(bench, capsys):
    fast, slow = (140, 1), (100, 1)  # (rate, CPU time)
    this = [fast] * 11 + [slow] * 10
    other = [fast] * 10 + [slow] * 11
    bench.turns.show({("w", "u"): {"this": this, "other": other}}, "this", "other")
    assert "| 140 | 100 | 1.02 (0.98 to 1.05) |" in capsys.readouterr().out


def test_a_real_difference_lies_outside_the_confidence_interval(bench):
    assert bench.turns.mean_ratio([1, 2, 2, 2, 4]) == "2.00 (1.09 to 3.67)"
    assert bench.turns.mean_ratio([1, 4]) == "2.00"


def test_a_table_has_medians_with_ranges_and_divides_within_each_round(bench):
    rows = saved("w", (5, 14, 14), (6, 10, 14), (1, 10, 10))
    line = "| `w` | u | 5 (1 to 6) | 10 (10 to 14) | 14 (10 to 14) | 1.00 (1.00 to 1.40) |"
    assert line in bench.results.report(rows, [["w"]])


def test_the_better_rival_at_a_duration_is_the_one_with_the_lower_figure(bench):
    assert "| 6 | 9 | 3 | 2.00 |" in bench.results.report(saved("git", (6, 9, 3)), [["git"]])


def test_a_failed_sample_is_shown_and_gives_no_ratio(bench):
    rows = saved("w", (1, 2, 3), (1, None, 3))
    assert "| failed | 3 (3 to 3) |  |" in bench.results.report(rows, [["w"]])


def test_a_later_series_replaces_only_the_rows_of_which_it_completed_a_round(bench):
    rows = saved("a", (1, 1, 1), (1, 1, 1)) + saved("b", (1, 2, 3))
    rows += saved("a", (4, 5, 10), (9, 9), series=2) + saved("b", (9,), series=2)
    rows += saved("b", (7, 7, 7), series=3, round_trip=1)
    near, far = bench.results.report(rows, [["a", "b"]]).split("## Round trip of 1 ms")
    assert "| `a` | u | 4 | 5 | 10 | 2.00 |\n| `b` | u | 1 | 2 | 3 | 1.50 |" in near
    assert "| `b` | u | 7 | 7 | 7 | 1.00 |" in far


def test_a_resumed_round_uses_no_sample_from_before_the_interruption(bench):
    rows = saved("w", (9, 9)) + saved("w", (1, 2, 3))
    assert "| 1 | 2 | 3 | 1.50 |" in bench.results.report(rows, [["w"]])


@pytest.fixture
def sharing(bench, monkeypatch):
    """The module `sharing` with a clock that advances by one second whenever it is read."""
    clock = types.SimpleNamespace(monotonic=itertools.count().__next__)
    monkeypatch.setattr(bench.sharing, "time", clock)
    return bench.sharing


def test_damaged_and_half_renamed_messages_do_not_count_as_delivered(sharing, tmp_path):
    sharing.make_maildir(tmp_path, 1)
    assert sharing.maildir(tmp_path, 0, 3) == sharing.count_delivered(tmp_path) == 3
    (tmp_path / "new/0-0").write_bytes(sharing.mail("0-1"))
    os.link(tmp_path / "new/0-1", tmp_path / "tmp/0-1")
    assert sharing.count_delivered(tmp_path) == 1


def test_an_extraction_ends_at_its_deadline_and_counts_its_files(sharing, tmp_path):
    assert sharing.extract(tmp_path / "tree", 25) == sharing.count_files(tmp_path) == 25


def test_the_cpu_time_is_compared_with_another_version_within_each_round(bench):
    rows = saved("w", (1, 1), (1, 1))
    for row, peer, cpu in zip(rows, ["dfs", "dfs-other"] * 2, (3, 2, 8, 4), strict=True):
        row.update(peer=peer, daemon_cpu_s=cpu, systems=["dfs", "dfs-other"])
    assert "| 1.75 (1.50 to 2.00) |" in bench.results.report(rows, [["w"]])


def test_each_cost_has_a_table_whose_ratio_can_have_a_confidence_interval(bench):
    rows = saved("w", *[(1, 1)] * 5)
    for row, cpu in zip(rows, (1, 1, 2, 1, 2, 1, 2, 1, 4, 1), strict=True):
        row.update(main_thread_cpu_s=cpu, rss_mib=7, systems=["dfs", "dfs-other"])
        row["peer"] = row["systems"][NAMES.index(row["peer"])]
    results = bench.results
    report = results.report(rows, [["w"]], results.only_median, bench.turns.mean_ratio, True)
    assert "| `w` | 2,000 | 1,000 | 2.00 (1.09 to 3.67) |" in report
    assert "| `w` | 7 | 7 | 1.00 (1.00 to 1.00) |" in report
    assert results.COSTS["client_cpu_s"] not in report  # These rows lack it.


@pytest.mark.parametrize(
    ("beside", "difference"),
    [
        ("no-tls", {"encrypts": False}),
        ("pyfuse3", {"flags": ["--exclusive", "--transport=pyfuse3"]}),
        ("/old", {"checkout": Path("/old")}),
    ],
)
def test_the_other_dfs_differs_in_one_respect(bench, tmp_path, beside, difference):
    args = types.SimpleNamespace(beside=beside, mount=["--exclusive"], encrypt=False)
    kinds = bench.rivals.system_kinds(args)
    own, other = kinds["dfs"](tmp_path), kinds["dfs-other"](tmp_path)
    assert vars(other) == vars(own) | difference
    assert bench.claims.FILES.mount_flags(own.flags) == ["--exclusive"]


def test_a_sample_whose_duration_is_rounded_to_zero_has_a_cost(bench):
    sample = {"rate": 500_000.0, "secs": 0.0, "n": 200, "daemon_cpu_s": 0.01}
    assert bench.results.cpu_ms(sample) == pytest.approx(0.05)


def test_the_ratio_includes_cephfs_but_no_client_on_a_node(bench):
    rates = {"local": 99, "CephFS": 8, "MooseFS": 4, "dfs": 2, "dfs-on-node": 16}
    one_round = {name: {"rate": rate} for name, rate in rates.items()}
    assert bench.results.ratios("w", [one_round]) == [0.25]


def test_the_report_has_the_traffic_of_an_operation_and_the_observed_set_up(bench):
    rows = saved("w", (1, 2, 3))
    for row, flushes in zip(rows, (6, 0.1, 3), strict=True):
        row.update(operations=4, sent_bytes=row["rate"] << 12, received_bytes=2048)
        row["setup"] = {"description": "d", "on_node": False, "copies": 3}
        row["setup"] |= {"flushes_per_fsync": flushes, "encrypts": row["peer"] == "dfs"}
    report = bench.results.report(rows, [["w"]])
    assert "| `w` | 1.5 | 2.5 | 3.5 |" in report
    assert "| MooseFS | d | on its own machine | 3 | no (0.1) | no |" in report
    assert "| dfs | d | on its own machine | 3 | yes (3.0) | yes |" in report


def test_a_link_is_encrypted_only_if_it_carries_enough_bytes_and_none_of_the_data(bench):
    data, noise = (Random(seed).randbytes(1 << 16) for seed in (1, 2))
    assert bench.probes.is_encrypted(data, noise) is True
    assert bench.probes.is_encrypted(data, noise + data[5000:10_000]) is False
    assert bench.probes.is_encrypted(data, noise[:1000]) is None


def test_a_claim_follows_its_class_in_the_chart(bench, monkeypatch, tmp_path):
    claims = bench.claims
    assert claims.DATABASE.mount_flags() == ["--survive", "--exclusive"]
    assert claims.SHARED.mount_flags() == ["--survive"]
    monkeypatch.setattr(claims, "VALUES", tmp_path / "values.yaml")
    claims.VALUES.write_text(
        "storageClasses: [{name: dfs, mountOptions: [noexec], parameters: {history: '1h:2d'}}]"
    )
    assert claims.FILES.describe().endswith(
        "`--survive --exclusive --noexec`, a quota of 20 GiB, history `1h:2d`"
    )


def test_a_block_claim_has_separate_ratios_to_shared_file_systems_and_to_rbd(bench):
    rates = {"CephFS": 2, "MooseFS": 4, "Ceph-RBD": 20, "dfs": 6, "dfs-block": 40}
    one_round = {name: {"rate": rate, "systems": list(rates)} for name, rate in rates.items()}
    table = bench.results.rate_table({"w": [one_round]}, bench.results.only_median)
    assert "| Ratio | dfs-block to the best shared file system | dfs-block to Ceph-RBD |" in table
    assert table.endswith("| 40 | 1.50 | 10.00 | 2.00 |")


@pytest.mark.parametrize(("rival", "ratios"), [({}, "| 0.25 |"), ({"CephFS": 1}, "| 1 | 2.00 |")])
def test_only_a_table_without_rivals_has_a_ratio_to_the_local_disk(bench, rival, ratios):
    rates = {"local": 8, "dfs": 2} | rival
    one_round = {name: {"rate": rate, "systems": list(rates)} for name, rate in rates.items()}
    assert bench.results.rate_table({"w": [one_round]}, bench.results.only_median).endswith(ratios)


def test_a_source_tree_has_files_that_are_too_large_to_be_inline(bench):
    sizes = [len(text) for text in bench.workload.source_files(500)]
    assert 50 < sum(size > 16 << 10 for size in sizes) < 100


def test_a_failed_turn_is_recorded_and_the_run_continues(bench, tmp_path):
    client = mock.Mock()
    client.mounts.side_effect = RuntimeError("no mount")
    args = types.SimpleNamespace(only=bench.rivals.DEFAULT_WORKLOADS, runs=1)
    rows = list(bench.rivals.measure({"dfs": client}, args, set(), tmp_path))
    assert [row["w"] for row in rows] == list(args.only)
    assert all("no mount" in row["error"] for row in rows)


def test_the_report_names_only_the_samples_that_lost_cached_pages(bench):
    rows = saved("w", (1, 2, 3))
    rows[1]["reclaimed_mib"] = 500
    assert "may have slowed `w` on MooseFS in round 1." in bench.results.report(rows, [["w"]])


def test_parallel_readers_share_the_offsets_keep_the_deadline_and_check_the_pages(bench, tmp_path):
    path = tmp_path / "seq"
    path.write_bytes(bench.workload.mib_block(0))
    offsets = range(0, 1 << 20, 1 << 16)
    seconds, latencies = bench.workload.read_in_parallel(path, offsets, 600, readers=3)
    assert len(latencies) == len(offsets)
    assert seconds >= max(latencies)
    _, latencies = bench.workload.read_in_parallel(path, offsets, 0, readers=2)
    assert len(latencies) == 2
    path.write_bytes(bench.workload.mib_block(1))
    with pytest.raises(ValueError, match="wrong page at offset 0"):
        bench.workload.read_in_parallel(path, offsets, 600, readers=1)


@pytest.mark.parametrize(
    ("flushes", "verdict"),
    [
        ([2, 2, 2], "yes (2.0/2.0/2.0)"),
        ([1, 0.4, 0.6], "yes (1.0/0.4/0.6)"),
        ([6, 0.1, 0.1], "no (6.0/0.1/0.1)"),
        ([1], "yes (1.0)"),
    ],
)
def test_a_system_syncs_only_if_it_flushes_a_majority_of_its_disks(bench, flushes, verdict):
    assert bench.results.sync_verdict({"flushes_by_disk": flushes}) == verdict


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({}, None),
        ({"nice": 19, "session_nice": 19}, None),
        ({"nice": -19}, "has nice -19 instead of 0"),
        ({"session_nice": -5}, "has a session with nice -5"),
        ({"real_time": True}, "has a real-time priority"),
    ],
)
def test_a_daemon_may_lower_its_priority_but_not_raise_it(bench, change, reason):
    benchmark = bench.priorities.Priority(session=1, session_nice=0, nice=0, real_time=False)
    daemon = benchmark._replace(session=2, **change)
    assert bench.priorities.inequality(daemon, benchmark) == reason


def test_a_running_daemon_needs_a_session_of_its_own(bench):
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as apart,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as within,
        pytest.raises(RuntimeError, match=rf"pid {within.pid}\) shares the benchmark's session"),
    ):
        bench.priorities.check([apart.pid, within.pid])
    bench.priorities.check([within.pid])  # It has ended.


@pytest.mark.parametrize(("seen", "message"), [(False, "in the clear"), (None, "too few bytes")])
def test_a_system_that_should_encrypt_must_be_seen_to_do_so(bench, seen, message):
    for name in bench.results.ENCRYPTING_RIVALS:
        plain = types.SimpleNamespace(name=name, system=bench.rivals.SYSTEMS[name])
        secure = types.SimpleNamespace(name=name, system=bench.rivals.ENCRYPTING_SYSTEMS[name])
        bench.probes.check_encryption(plain, {"encrypts": seen})
        bench.probes.check_encryption(secure, {"encrypts": True})
        with pytest.raises(RuntimeError, match=f"{name} should encrypt.*{message}"):
            bench.probes.check_encryption(secure, {"encrypts": seen})


def test_encrypting_rivals_get_a_second_table_whose_ratio_omits_moosefs(bench):
    rows = saved("w", (4, 6, 3))
    rows += [row | {"encrypt": True} for row in saved("w", (2, 6, 3), series=2)]
    first, second = bench.results.report(rows, [["w"]]).split("GlusterFS also encrypt")
    assert "| 4 | 6 | 3 | 0.50 |" in first
    assert "leads in 0 of 1" in first
    assert "| 2 | 6 | 3 | 1.50 |" in second
    assert "leads in 1 of 1" in second


def test_each_client_is_compared_with_the_same_client_of_the_other_version(bench):
    names = ["dfs", "dfs-pod"]
    names += bench.rivals.counterparts(names)
    rates = zip(names, (6, 20, 3, 4), strict=True)
    one_round = {name: {"rate": rate, "systems": names} for name, rate in rates}
    table = bench.results.rate_table({"w": [one_round]}, bench.results.only_median)
    assert "| dfs to dfs-other | dfs-pod to dfs-other-pod |" in table
    assert table.endswith("| 4 | 2.00 | 5.00 |")
    assert bench.rivals.ALL_COLUMNS["dfs-other-pod"] == bench.rivals.Column("dfs-other-pod", "pod")


def test_the_sets_name_only_workloads_that_exist(bench):
    named = set().union(*bench.rivals.SETS.values())
    assert named == {*bench.rivals.SINGLE, *bench.rivals.SHARED}


def test_the_pod_has_the_settings_of_its_node(bench, tmp_path):
    cluster = bench.pod.ClusterWithPod(mock.Mock(base=tmp_path), ["node1"])
    assert cluster.variables("pod") == cluster.variables("node1")
    assert "DFS_READ_SOCKET_DIR" in cluster.variables("node1")
    assert "DFS_READ_SOCKET_DIR" not in cluster.variables("node2")


def test_only_the_packets_between_the_pod_and_its_node_have_no_delay(bench, tmp_path):
    system = bench.pod.DfsWithPod(tmp_path)
    system.rig = mock.MagicMock(machines=["node1", "node2", "pod"])
    with system.delay(2):
        assert system.rig.network.delay.call_args_list == [
            mock.call(0.001, ["node1"], ["node2"]),
            mock.call(0.001, ["node2"], ["pod"]),
        ]

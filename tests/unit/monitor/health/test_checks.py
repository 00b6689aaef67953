"""Every health check, from made-up observations."""

import runpy
from dataclasses import replace

import pytest

from dfs import errors
from dfs.admin.membership.spec import local_nodes
from dfs.admin.status import summarise
from dfs.base.ids import Scheme
from dfs.client.session.naming import make_session_name, parse_session_name
from dfs.client.volumes.history_summary import HistorySummary
from dfs.cluster.changes.edits import Remove, apply_edits, declare_lost
from dfs.cluster.changes.mark_out import with_out
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap
from dfs.errors import Busy, Corrupt, DeadlineExceeded, Forbidden, UnknownMethod, Unreachable
from dfs.monitor import mutes
from dfs.monitor.health.checks import evaluate, movements, unreachable_report
from dfs.monitor.health.codes import CODES
from dfs.monitor.observation import AuditResult, ClusterObservation
from dfs.monitor.report import (
    BackupSummary,
    CheckEvent,
    ClientActivity,
    ClusterReport,
    DataMovement,
    PeerState,
    Severity,
    VolumeSummary,
)
from dfs.mounts.conflict_sessions import ConflictReport
from dfs.rpc.transport import REFUSED
from dfs.volume.retention import EarlyExpiryRecord

MAP = ClusterMap.create(bytes(16), local_nodes(4, 4, 7400))
OUT = ClusterMap.decode(with_out(MAP.encode(), (4,), (4,)))
OUTGROWN = ClusterMap.create(bytes(16), MAP.nodes[:1]).successor(MAP.nodes)  # It has one copy.
NOW, GIB = 1_800_000_000, 1 << 30
LOST_ANCHOR = EarlyExpiryRecord(1, 3, anchor_time=(NOW - 3 * 86400) * 10**9, anchor=1)
DOWN, HUNG = Unreachable("refused", REFUSED), DeadlineExceeded("slow")
HEALTHY = {
    "version": "0.3.0", "map_epoch": MAP.epoch, "uptime": 100, "awake": 100, "time_ns": NOW * 10**9,
    "asked": (6.9, 7.0), "disk_total": 100 * GIB, "disk_free": 50 * GIB, "disk_room": 45 * GIB,
    "disk_level": "ok", "disk_path": "/d", "recent_syncs": (100, 0.2),
}  # fmt: skip


def keyspace(**fields):
    return {"keyspaces": ({"name": "k/", "state": "active", "quota": 1000, "volume": ""} | fields,)}


def observe(node_map=MAP, status=None, volume=None, **changes):
    """`m2` and `c2` are the daemons of node2. The other arguments are fields of the observation."""
    answers = {}
    for number in range(1, 5):
        for role in ROLES:
            change = changes.pop(f"{role[0]}{number}", {})
            answers[number, role] = HEALTHY | change if isinstance(change, dict) else change
    summary = summarise(node_map, answers) | (status or {})
    volumes = [VolumeSummary("v", "00", **{"bytes": GIB, "copies": 3} | (volume or {}))]
    return ClusterObservation(NOW, 7.0, node_map, answers, summary, volumes, **changes)


def raised(**changes):
    return "; ".join(" ".join((c.code, *c.details)) for c in evaluate(observe(**changes)))


def reporting(report):
    name = make_session_name("mount /m", NOW * 10**9, 7)
    name = report.session_name(name) if report else name
    return {"volume": {"clients": [ClientActivity(1, name, "ro", 0, False, 0)]}}


def backup(late_at=NOW + 1, error=""):
    return {"backups": [BackupSummary("daily", "v", "/b", None, late_at, error)]}


def peer(lag, error="", **fields):
    return {"volume": {"peers": [PeerState("far", "site", lag, error)], **fields}}


def coded(k, m, **changes):
    stored = {"copies": (Scheme(k, m).redundancy(0),)}
    return {"node_map": MAP.with_scheme(Scheme(k, m), force=True), "c1": stored, **changes}


def history(*, lacks_budget=False, **fields):
    """A history that holds exactly what `auto` allows."""
    usual = HistorySummary(
        points=5,
        chunk_bytes=2 * GIB,
        metadata_bytes=GIB,
        budget=None,
        auto_budget=3 * GIB,
        oldest=1,
        complete_since=None,
    )
    return {"volume": {"history": replace(usual, **fields), "lacks_budget": lacks_budget}}


def block_volume(*full):
    """A mounted block volume that is written completely, beside these full daemons."""
    mount = ClientActivity(1, "mount", "rwx", 0, False, 0)
    volume = {"block": "ext4", "quota_bytes": GIB, "clients": [mount]}
    return {"volume": volume} | {daemon: {"disk_level": "full"} for daemon in full}


def audited(**fields):
    return {"audits": {"00": AuditResult(**fields)}}


LOST = {"c1": {"lost": 1, "lost_ids": (b"x",)}}
STUCK = {"status": {"transition": "moving chunks"}, "m1": {"map_age": 601}}
# A daemon reports these codes about itself.
OWN = ("DISK_FAILED", "DISK_MISPLACED", "DAEMON_STARTING", "MAP_BEHIND", "WORKER_FAILED", "FORKED")
OWN += ("KEYS_DOUBTFUL",)
# A case has the expected checks as "CODE subject ...; CODE ...", or "" for a healthy cluster, and
# the arguments of `observe`. A daemon's argument is an error, or fields that override `HEALTHY`.
# The tuples in these fields are:
#   asked          (start, end) of the status request, in the observer's seconds
#   backlogs       (items done, items left, items per second, age in seconds)
#   disk_growth    (bytes per second, seconds observed)
#   recent_syncs   (number of syncs, their total seconds)
#   unreachable    (node, role, gossip status, seconds)
CASES = [
    ("", {}),
    ("NODE_DOWN node4", {"m4": DOWN, "c4": DOWN, "m1": {"unreachable": ((4, CHUNK, "dead", 9),)}}),
    ("NODE_UNRESPONSIVE node4", {"m4": HUNG, "c4": Unreachable("no handshake")}),
    ("NO_QUORUM metadata; NODE_DOWN node3 node4", {"m3": DOWN, "m4": DOWN}),
    ("NODE_DOWN node3 node4", {"c3": DOWN, "c4": DOWN}),  # The other two stand in.
    ("NO_QUORUM chunkserver; NODE_DOWN node2 node3 node4", {"c2": DOWN, "c3": DOWN, "c4": DOWN}),
    (
        "NO_QUORUM v; NODE_DOWN node3 node4",
        {"c3": DOWN, "c4": DOWN, "volume": {"copies": 4}},
    ),
    ("QUORUM_PARTIAL metadata", {"status": {"partitions_without_quorum": {METADATA: 9}}}),
    ("DATA_UNCHECKED v", {"unaudited": {"00": "why"}}),
    ("HISTORY_DAMAGED cluster", audited(damaged_history=1)),
    ("", audited(short=True, lacking=(((2, CHUNK), 32),))),
    ("RECOVERING node2", audited(short=True, lacking=(((2, CHUNK), 33),))),
    ("RECOVERING node2", audited(short=True, exposed=True, lacking=(((2, CHUNK), 1),))),
    ("NODE_OUT node4", {"node_map": OUT}),
    ("NODE_STARVED node1", {"m1": {"starved_for": 30.0}}),
    ("", {"m1": {"starved_for": 20.0}}),
    ("", {"m1": {"starved_for": 30.0}, "m2": {"starved_for": 5.0}}),
    ("NETWORK_PARTITION node1", {"m1": {"unreachable": ((4, CHUNK, "suspect", 11),)}}),
    ("", {"m1": {"unreachable": ((4, CHUNK, "suspect", 3),)}}),
    ("NETWORK_PARTITION node1", {"m1": {"cut_links": ((4, CHUNK, 11),)}}),
    ("", {"m1": {"cut_links": ((4, CHUNK, 3),)}}),
    ("", {"m1": {"unreachable": ((4, CHUNK, "dead", 99),)}, "c4": {"awake": 1}}),
    *((f"{code} node2", {"m2": {"problems": ((code, "why"),)}}) for code in OWN),
    ("DAEMON_FAILING node2", {"m2": {"unhealthy": "of an older release"}}),
    ("DAEMON_FAILING node2", {"m2": {"problems": (("OF_A_LATER_RELEASE", "why"),)}}),
    ("DAEMON_RESTARTED node2", {"c2": {"exit_reason": "EIO"}}),
    ("", {"c2": {"exit_reason": "EIO", "uptime": 4000, "errors": (("long ago", 1),)}}),
    ("DISK_FULL node2", {"m2": {"disk_level": "full", "problems": (("DISK_FAILED", "ENOSPC"),)}}),
    ("DISK_NEAR_FULL node2", {"c2": {"disk_level": "backfill"}}),
    ("DISK_FULL node2", block_volume("c2")),
    ("DISK_FULL node2 node3 node4; BLOCK_VOLUME_WAITING v", block_volume("c2", "c3", "c4")),
    ("DISK_FULL node2 node3 node4; BLOCK_VOLUME_WAITING v", block_volume("m2", "m3", "m4")),
    ("DISK_FILLING node2", {"c2": {"disk_growth": (2 << 20, 3600)}}),
    ("", {"c2": {"disk_growth": (2 << 20, 600)}}),
    ("DISK_SLOW node2", {"c2": {"recent_syncs": (20, 10)}}),
    ("DISK_SLOW node2", {"c2": {"recent_syncs": (0, 15)}}),  # a sync that never returns
    ("", {"c2": {"recent_syncs": (1, 1)}}),
    ("", {f"c{n}": {"recent_syncs": (20, 10)} for n in range(1, 5)}),
    ("CLOCK_SKEW node2", {"m2": {"time_ns": (NOW - 6) * 10**9}}),
    ("", {"m2": {"time_ns": (NOW - 6) * 10**9, "asked": (0, 7)}}),  # a slow reply
    ("", {f"m{n}": {"time_ns": 0} for n in range(1, 5)}),  # the observer's clock is wrong
    ("REPLICA_CORRUPT node2", {"c2": {"corrupt": 2}}),
    ("RECOVERING node2", {"c2": {"backlogs": {"catch-up": (5, 5, 1, 61)}}}),
    ("", {"c2": {"backlogs": {"catch-up": (5, 5, 1, 6)}}}),
    ("RECOVERING node2", {"c2": {"uptime": 5, "backlogs": {"catch-up": (0, 5, 0, 0)}}}),
    ("REDUNDANCY_REDUCED cluster", {"status": {"copies": 1}}),
    ("TOO_FEW_COPIES cluster v", {"node_map": OUTGROWN, "volume": {"copies": 1}}),
    ("", coded(2, 1)),
    (
        "DATA_UNAVAILABLE 2+1; NODE_DOWN node3 node4",
        coded(2, 1, c3=DOWN, c4=DOWN, volume={"copies": 2, "erasure": "2+1"}),
    ),
    ("NODE_DOWN node4; ERASURE_DEGRADED 2+1", coded(2, 1, c4=DOWN)),
    ("NODE_DOWN node4", coded(2, 1, c4=DOWN, c1={})),
    ("REDUNDANCY_REDUCED 4+1", coded(4, 1)),
    ("REDUNDANCY_REDUCED 2+1", coded(2, 1, node_map=MAP)),
    ("DATA_UNAVAILABLE 4+1; NODE_DOWN node4", coded(4, 1, c4=DOWN)),
    ("CHANGE_STUCK cluster", STUCK),
    ("", STUCK | {"c2": {"backlogs": {"hand-over": (5, 5, 1, 700)}}}),
    (
        "SCRUB_OFF cluster; SCRUB_OVERDUE node2",
        {
            f"c{i}": {"scrub": {"period": period, "age": 9000, "fraction": 0.5}}
            for i, period in ((1, 0), (2, 4000), (3, 5000))
        },
    ),
    ("WORKER_PAUSED node2", {"c2": {"workers": (("scrub", "paused", "", ""),)}}),
    ("GC_PAUSED cluster", {"gc_paused_since": NOW * 10**9}),
    ("GC_HELD_UP node2", {"m2": {"gc_held_up": (3601, "why")}}),
    ("VERSION_MIXED node1 node2 node3 node4", {"c2": {"version": "0.1.0"}}),
    ("DATA_LOST cluster", LOST),
    ("DATA_LOST v:/a", LOST | {"lost_files": {"v:/a": 5}, "lost_files_complete": True}),
    ("HISTORY_DAMAGED cluster", LOST | {"lost_files_complete": True}),
    ("DATA_UNAVAILABLE v; NODE_DOWN node4", {"c4": DOWN, "volume": {"copies": 1}}),
    ("DATA_UNAVAILABLE node4; NODE_DOWN node4", {"c4": DOWN, "c1": {"unavailable": (1, (4,))}}),
    ("", {"volume": {"quota_bytes": 2 * GIB}}),
    ("", {"volume": {"quota_bytes": 1000, "bytes": 0}}),
    ("ROTATION_UNFINISHED cluster", {"node_map": MAP.with_operators({*MAP.operators, b"n" * 16})}),
    ("", {"node_map": MAP.with_operators({b"n" * 16})}),
    ("VOLUME_LEFT_BEHIND v", {"volume": {"left_behind": True}}),
    ("CLAIMS_EXCEED_DISKS cluster v", {"volume": {"claim": "a/b", "quota_bytes": 70 * GIB}}),
    ("", {"volume": {"claim": "a/b", "quota_bytes": 70 * GIB, "copies": 2}}),
    ("NODE_DOWN node4", {"volume": {"claim": "a/b", "quota_bytes": 55 * GIB}, "c4": DOWN}),
    ("", {"volume": {"quota_bytes": 70 * GIB}}),
    ("SETTING_INVALID v", {"volume": {"invalid_settings": ["history is 7"]}}),
    ("QUOTA_NEAR v", {"volume": {"quota_inodes": 100, "inodes": 90}}),
    ("QUOTA_REACHED v", {"volume": {"quota_bytes": 10 << 20, "held_bytes": 19 << 19}}),
    ("", {"volume": {"quota_bytes": 1000, "bytes": 2000}}),  # They may be holes.
    ("", {"m1": keyspace(bytes=899)}),
    ("", {"m1": keyspace(bytes=5000, quota=0), "m2": keyspace(state="creating")}),
    ("KEYSPACE_FULL k/", {"m1": keyspace(bytes=10), "m2": keyspace(bytes=900)}),
    ("KEYSPACE_UNUSABLE k/", {"m1": keyspace(state="dropping")}),
    ("KEYSPACE_UNUSABLE k/", {"m1": keyspace(volume="deleted")}),
    ("", {"m1": keyspace(volume="v")}),
    ("MOUNT_FENCED v", reporting(ConflictReport.FENCED)),
    ("MOUNT_CONFLICT v", reporting(ConflictReport.REOPENED)),
    ("QUOTA_REACHED v", reporting(ConflictReport.FULL)),
    ("QUOTA_NEAR v", reporting(ConflictReport.NEARLY_FULL)),
    ("BLOCK_VOLUME_SILENT v", {"volume": {"block": "xfs", "silent_writer": "mount /m"}}),
    ("", {"volume": {"silent_writer": "mount /m"}}),
    ("", reporting(None)),
    ("AUDIT_LOG_FAILING node1", {"m1": {"problems": (("AUDIT_LOG_FAILING", "no space"),)}}),
    ("UPGRADE_UNFINISHED cluster", {"m1": {"format": 3}, "m2": {"format": 3}}),
    ("", {"m1": {"format": 3}, "m2": {"format": 4}}),
    ("UPGRADE_UNFINISHED clients", {"m1": {"older_clients": (("fuse", "h", "0.6.0", ()),)}}),
    ("", {"m1": {"older_clients": (("geo-replication", "h", "0.5.0", ()),)}}),
    ("CLIENT_OLD v", {"m1": {"old_clients": (("fuse", "10.0.0.1", (b"\0",)),)}}),
    ("", {"m1": {"old_clients": (("node2/metadata", "10.0.0.1", (b"\0",)),)}}),
    ("LIMIT_NEAR v", {"volume": {"snapshots": 8000}}),
    ("LIMIT_NEAR v", {"volume": {"site_actors": 80_000}}),
    ("LIMIT_NEAR node2", {"c2": {"resources": (("open files", 80, 100),)}}),
    ("", {"m2": {"resources": (("open files", 79, 100),)}}),
    ("LIMIT_NEAR node2", {"m2": {"limits": (("session IDs", 80, 100),)}}),
    ("", {"m2": {"limits": (("session IDs", 79, 100),)}, "volume": {"snapshots": 7999}}),
    ("LIMIT_NEAR cluster", {"node_map": replace(MAP, banned=((7000, b"n" * 16),))}),
    ("LIMIT_NEAR cluster", {"node_map": replace(MAP, prev_hash=MAP.digest, epoch=800_000)}),
    (
        "",
        {"node_map": replace(MAP, prev_hash=MAP.digest, epoch=1_000_000)},
    ),  # after a forced recovery
    ("", peer(5)),
    ("", peer(5, "restarting")),
    ("REPLICATION_LAG v", peer(61)),
    ("REPLICATION_LAG v", peer(None)),
    ("REPLICATION_FAILED v", peer(61, "unreachable")),
    ("SITE_CONFLICTS v", peer(5, conflicts=2)),
    ("", backup()),
    ("BACKUP_FAILED daily", backup(error="gone")),
    ("BACKUP_DAMAGED daily", {"backups": [BackupSummary("daily", "v", "/b", 1, 0, "", "why")]}),
    ("HISTORY_AT_RISK v", {"m1": {"history_at_risk": (("v", "3 restore points"),)}}),
    ("HISTORY_EXPIRED v", {"expired_early": {"v": EarlyExpiryRecord(NOW * 10**9, 3, 1, 2, "why")}}),
    ("", {"expired_early": {"v": EarlyExpiryRecord((NOW - 86401) * 10**9, 3, 1, 2, "why")}}),
    ("HISTORY_EXPIRED v", {"expired_early": {"v": LOST_ANCHOR}}),
    ("", {"expired_early": {"v": LOST_ANCHOR._replace(anchor_time=(NOW - 5 * 86400) * 10**9)}}),
    ("", history(chunk_bytes=9 * GIB)),
    ("HISTORY_SHORT v", history(complete_since=2)),
    (
        "HISTORY_EXPIRED v",
        history(complete_since=2) | {"expired_early": {"v": EarlyExpiryRecord(NOW * 10**9, 3)}},
    ),
    ("HISTORY_NO_BUDGET v", {"volume": {"lacks_budget": True}}),
    ("HISTORY_NO_BUDGET v", history(lacks_budget=True)),
    ("HISTORY_LARGE v", history(lacks_budget=True, metadata_bytes=GIB + 1)),
    ("CLOCK_SKEW cluster", {"m1": {"clocks_behind": 7200.0}}),
    ("", {"c2": {"corruptions": ((1, 5, 30),)}}),
    ("DISK_CORRUPTING node2", {"c2": {"corruptions": ((1, 5, 1), (2, 9, 1))}}),
    ("SELF_HEALING_OFF cluster", {"c2": {"out_after": 0.0}}),
    ("DISKS_UNEVEN node2", {"c2": {"disk_total": 51 * GIB}}),
    ("BACKUP_LATE daily", backup(late_at=NOW - 1)),
    ("CHECK_INCOMPLETE backups", {"failures": {"backups": Busy("why")}}),
    ("NODE_UNRESPONSIVE node4", {"m4": HUNG, "failures": {"backups": HUNG}}),
    ("CHECK_LIMITED cluster", {"failures": {"a": Forbidden(), "b": UnknownMethod()}}),
]


@pytest.mark.full
@pytest.mark.parametrize(("expected", "changes"), CASES)
def test_an_observation_raises_exactly_its_codes(expected, changes):
    assert raised(**changes) == expected


@pytest.mark.parametrize(("hosts", "text"), [("aaaa", "1 host,"), ("aabb", "2 hosts,")])
def test_a_cluster_that_grew_on_too_few_hosts_is_not_healthy(hosts, text):
    nodes = [replace(n, host=h, zone=h, rack="") for n, h in zip(MAP.nodes, hosts, strict=True)]
    growing = ClusterMap.create(bytes(16), nodes[:1], grow=True).begin(nodes)
    grown = growing.advance().advance().finish_chunks()
    (check,) = [c for c in evaluate(observe(grown)) if c.code == "REDUNDANCY_REDUCED"]
    for role in ROLES:
        assert f"the 3 {role} replicas are on only {text}" in check.details["cluster"]


def test_data_that_could_have_more_copies_is_named_with_its_command():
    def details(node_map, **volume):
        checks = evaluate(observe(node_map, volume={"copies": 1} | volume))
        return next((check.details for check in checks if check.code == "TOO_FEW_COPIES"), {})

    assert all("`dfs cluster copies 3`" in details(OUTGROWN)[name] for name in ("cluster", "v"))
    assert details(OUTGROWN, copies=3).keys() == {"cluster"}
    first, *others = MAP.nodes
    chunkservers = [replace(node, metadata_weight=0.0) for node in others]
    assert details(ClusterMap.create(bytes(16), [first]).successor([first, *chunkservers])) == {
        "v": "has 1 copy, but could have 3: run `dfs volume set --copies 3 v`"
    }
    disks = [replace(node, host=first.host, zone=first.zone) for node in chunkservers]
    one_host = ClusterMap.create(bytes(16), [first]).successor([first, *disks])
    assert "`dfs volume set --copies 3 v`" in details(one_host)["v"]
    assert not details(ClusterMap.create(bytes(16), MAP.nodes, params=OUTGROWN.params))


def test_a_user_with_a_grant_sees_its_fenced_mount_even_if_the_path_is_long():
    mount = make_session_name(f"mount /{'x' * 300}/end", NOW * 10**9, 7)
    session = parse_session_name(ConflictReport.FENCED.session_name(mount))
    (check,) = evaluate(observe(granted_sessions=[("own", session)]))
    assert check.code == "MOUNT_FENCED"
    assert check.details["own"].endswith(f"x/end on {session.host} (process 7)")


def test_an_unfinished_rotation_has_its_command():
    (check,) = evaluate(observe(MAP.with_operators({b"o" * 16, b"n" * 16})))
    assert [" ".join(a.argv) for a in check.commands] == ["dfs cluster credential finish FILE"]


def test_every_code_is_raised_and_the_most_severe_come_first():
    seen = observe()
    seen.status["nodes"][0]["roles"]["metadata"]["open"] = True
    others = [check.code for check in evaluate(seen) + unreachable_report(DOWN).checks]
    codes = {x.split()[0] for expected, _ in CASES if expected for x in expected.split("; ")}
    codes |= {"DIRECTORY_FULL", "DIRECTORY_SUMS_STALE"}  # tests/sim/test_directory_quotas.py
    codes.add("LINK_DEGRADED")  # test_link_checks.py
    assert {*others, *codes} == CODES.keys()
    severities = [kind.severity for kind in CODES.values()]
    assert severities == sorted(severities, reverse=True)


@pytest.mark.parametrize(
    ("node_map", "plan", "ending"),
    [
        (MAP, {}, "re-replication starts in 10 min"),
        (MAP, {"out_after": 0}, "`dfs cluster set --out-after` is never"),
        (MAP, {"waits": ("no room",)}, "missing copies are not replaced: no room"),
        (OUT, {}, "metadata: refused"),
    ],
)
def test_a_dead_node_has_an_outlook(node_map, plan, ending):
    plan = {"out_after": 900, "away": ((4, METADATA, 300), (4, CHUNK, 290)), "waits": ()} | plan
    checks = evaluate(observe(node_map, m4=DOWN, c4=DOWN, m2={"redundancy": plan}))
    assert checks[0].details["node4"].endswith(ending)
    assert raised(m2={"redundancy": plan}) == ""  # The plan predates the node's return.


def test_a_returned_node_says_when_it_is_marked_in():
    plan = {"out_after": 9, "away": (), "back": ((4, METADATA, 40), (4, CHUNK, 50)), "waits": ()}
    (check,) = evaluate(observe(OUT, m2={"redundancy": plan}))
    assert check.details == {"node4": "up again, and marked in if still up in 50 s"}


def test_the_fullest_disk_limits_the_usable_space():
    seen = observe(**coded(2, 1), c2={"disk_room": 3 * GIB, "used": 3 * GIB})
    usable = {x["redundancy"]: (x["free"], x["total"]) for x in seen.status["capacity"]["usable"]}
    assert usable["3 copies"] == pytest.approx((4 * GIB, 8 * GIB), rel=0.05)
    assert usable["2+1"] == pytest.approx((8 * GIB, 16 * GIB), rel=0.05)


@pytest.mark.parametrize(
    ("changes", "removal"),
    [
        (audited(), ["dfs node disk remove --lost node4"]),
        (audited(files_away=True, awaited=((4, CHUNK),)), []),
        ({"unaudited": {"00": "why"}}, []),
    ],
)
def test_removing_a_dead_disk_is_advised_only_if_no_data_needs_it(changes, removal):
    node_map = ClusterMap.create(
        bytes(16), [*MAP.nodes[:3], replace(MAP.node(4), metadata_addr="")]
    )
    checks = evaluate(observe(node_map, c4=DOWN, **changes))
    advised = [" ".join(advice.argv) for check in checks for advice in check.commands]
    assert advised == ["dfs cluster up node4", "dfs node disk replace node4", *removal]


def test_a_filling_disk_has_a_forecast():
    (check,) = evaluate(observe(c2={"disk_growth": (9 * GIB / 3600, 3600)}))
    assert check.details["node2"].endswith("will be full in about 5 h")


def test_the_slowest_daemon_determines_the_eta():
    seen = observe(
        c1={"backlogs": {"catch-up": (10, 90, 9, 1), "repair": (0, 1, 0, 1)}},
        c2={"backlogs": {"catch-up": (20, 30, 1, 1)}},
    )
    assert movements(seen) == [
        DataMovement("Repairing replicas", 0, 1, "chunks", None),
        DataMovement("Fetching missing replicas", 30, 150, "chunks", 30),
    ]


@pytest.mark.parametrize(
    ("muted", "verdict"),
    [
        ({"": 1}, Severity.OK),
        ({"": -1}, Severity.WARNING),
        ({"node1": 1}, Severity.WARNING),
        ({"node1": 1, "node2": 1}, Severity.OK),
    ],
)
def test_a_mute_must_cover_all_subjects(muted, verdict):
    # `muted` has the seconds that remain of each subject's mute. The subject "" stands for all.
    until = {("NODE_DOWN", subject): NOW + left for subject, left in muted.items()}
    checks = evaluate(observe(m1=DOWN, c2=DOWN, mutes=until))
    assert ClusterReport(NOW, {}, checks, [], []).verdict == verdict


def test_the_stored_form_of_mutes():
    stored = b"\x92\x01\x91\x93\xa9NODE_DOWN\xa5node3\x64"
    assert mutes.encode({("NODE_DOWN", "node3"): 100}) == stored
    sibling = mutes.encode({("DISK_SLOW", ""): 200, ("QUOTA_NEAR", ""): 5})
    assert mutes.decode([stored, sibling], 50) == {
        ("NODE_DOWN", "node3"): 100,
        ("DISK_SLOW", ""): 200,
    }
    with pytest.raises(Corrupt, match="format 2"):
        mutes.decode([b"\x92\x02\x90"], 0)


def test_a_file_name_cannot_forge_a_log_line():
    (check,) = evaluate(observe(**LOST, lost_files={"v:/a\nb": 1}, lost_files_complete=True))
    assert str(CheckEvent(NOW, True, check)) == r"DATA_LOST began (ERROR): v:/a\nb (1 B lost)"


@pytest.mark.full
def test_a_dead_chunkserver_of_a_departing_node_can_be_given_up_once():
    def advised(node_map, **down):
        checks = evaluate(observe(node_map, **down))
        return [" ".join(advice.argv) for check in checks for advice in check.commands]

    removal, leaving = "dfs cluster node remove --lost node4", apply_edits(MAP, [Remove("node4")])
    for down in ({"c4": DOWN}, {"c4": DOWN, "m4": DOWN}):
        assert advised(leaving, **down) == ["dfs cluster up node4", removal]
    assert removal not in advised(leaving, m4=DOWN)
    lost = apply_edits(leaving, [declare_lost(MAP.node(4))])
    assert removal not in advised(lost, c4=DOWN, m4=DOWN)


@pytest.mark.full
def test_a_replica_that_refuses_partitions_is_reported_with_the_way_out():
    waiting = {"sync": {"waiting_partitions": 362}}
    (check,) = evaluate(observe(m2=waiting))
    assert "refuses 362 partitions" in check.details["node2"]
    assert "dfs node workers node2" in check.details["node2"]
    removal = "dfs cluster node remove --lost node4"
    for node_map in (MAP, apply_edits(MAP, [Remove("node4")])):
        checks = {c.code: c for c in evaluate(observe(node_map, m2=waiting, m4=DOWN))}
        assert removal in checks["RECOVERING"].details["node2"]
    assert removal in [" ".join(advice.argv) for advice in checks["NODE_DOWN"].commands]


@pytest.mark.parametrize(("limit", "expected"), [(5, "LIMIT_NEAR cluster"), (6, "")])
def test_a_warning_precedes_the_limit_of_disks(monkeypatch, limit, expected):
    monkeypatch.setattr("dfs.monitor.health.limit_checks.MAX_DISKS", limit)
    assert raised() == expected


def test_overcommit_is_a_note_that_says_how_far_it_goes():
    seen = observe(volume={"claim": "a/b", "quota_bytes": 40 * GIB})
    seen.volumes *= 3
    (check,) = evaluate(seen)
    assert (check.severity, [*check.details]) == (Severity.OK, ["cluster"])
    assert "which is 2.0" in check.details["cluster"]


@pytest.mark.parametrize(("suffix", "container"), [("", "chunkserver"), ("-disk2", "disk2")])
def test_the_advice_for_a_daemon_in_a_pod_uses_kubectl(suffix, container):
    address = "tcp://chunkserver-3.chunkserver.store.svc.seoul.example:7402"
    pod = replace(MAP.node(4), name=f"chunkserver-3{suffix}", metadata_addr="", chunk_addr=address)
    node_map = ClusterMap.create(bytes(16), [*MAP.nodes[:3], pod])
    (hung,) = evaluate(observe(node_map, c4=HUNG))
    assert [" ".join(advice.argv) for advice in hung.commands] == [
        "kubectl -n store describe pod chunkserver-3",
        f"kubectl -n store logs chunkserver-3 -c {container}",
        "kubectl -n store delete pod chunkserver-3",
    ]
    for fault in (DOWN, {"disk_level": "full"}, {"problems": (("DISK_FAILED", "EIO"),)}):
        check, *_ = evaluate(observe(node_map, c4=fault))
        assert "docs/kubernetes.md" in check.remedy
        assert all(str(advice).startswith(("kubectl", "dfs gc")) for advice in check.commands)


def test_errors_in_a_pod_advise_kubectl(monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    assert "kubectl" in runpy.run_path(errors.__file__)["HOW_TO_START"]

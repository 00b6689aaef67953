"""The checkers of each scenario detect each of its mutants.

A scenario is a seeded simulation, and a mutant is a deliberate bug in it. `dfs sim --list` says
what each mutant breaks. A "good" seed is one that exposes the mutant. A stale seed only costs time,
because `expect_violation` then searches.
"""

from functools import partial

import pytest

from dfs.cli.monitoring.sim_cmd import scenarios
from dfs.testing.client.mounts.programs import WORKLOADS
from dfs.testing.kv.directed import SCHEDULES
from tests.sim import keyspace_stories, leader_stories, oplock_stories
from tests.sim.lease_stories import STORIES
from tests.support.plugins.pinned import SEEDS, expect_violation

SCENARIOS = scenarios()

# Scenario, mutant, and then the last good seed and a piece of the violation that it must report.
# A label such as "C4:" names an invariant from the docstring of the scenario's module.
PINS = {
    "absence": {
        "hasty": (0, "others take over after"),
        "onevoice": (0, "is up, and others take over"),
        "anynumber": (0, "have no power, as many others"),
        "noswitch": (2, "have no power, as many others"),
        "nomoment": (1, "is away for"),
        "nopatience": (0, "is out for the"),
        "forever": (0, "replicas have not moved back after a day without faults"),
        "never": (0, "nobody takes over"),
        "nocalm": (0, "have no power, as many others"),
    },
    "appends": {
        "again": (0, "A2:"),
        "fixed": (0, "A1:"),
    },
    "bursts": {
        "following_is_fresh": (0, "B2:"),
        "passive_refresh": (0, "B1:"),
        "stat_recalls": (0, "B3:"),
    },
    "chunks": {
        "ack-before-sync": (0, "C1a:"),
        "sync-ignores-boot": (13, "C1a:"),
        "read-without-verify": (0, "C3:"),
        "ingest-without-verify": (1, "C1a:"),
        "fewer-acks": (1, "C1a:"),
        "no-catch-up": (0, "C1b:"),
        "resurrect": (20, "C4:"),
        "trust-cache": (0, "C1a:"),
    },
    "collect_stripes": {"not_expanded": (1, "C6:"), "unreferenced": (2, "C4:")},
    "collect": {
        "late_commit": (0, "C4:"),
        "this_round": (1, "liveness: after the faults the volume is not usable"),
        "no_recheck": (2, "C4:"),
        "no_states": (1, "liveness: after the faults the volume is not usable"),
    },
    "delegation": {
        "no_epoch": (34, "a commit with an old epoch"),
        "epoch_kept": (0, "an epoch was used twice"),
        "survives_close": (1, "an epoch was used twice"),
        "commits_past": (7, "an entry of another session under a delegation"),
        "opens_past": (1, "an entry of another session under a delegation"),
        "watches_past": (9, "an answer leaves out what the holder acknowledged"),
        "take_over_revokes": (3, "a holder served after it had lost the delegation"),
        "grant_at_once": (0, "a view is fresh although another session has the delegation"),
        "take_over_grants": (3, "a holder served after it had lost the delegation"),
        "unclaimed": (39, "a view is fresh although another session has the delegation"),
        "past_lease": (3, "a holder served after it had lost the delegation"),
        "deaf": (0, "a holder served after it had lost the delegation"),
        "drops_on_return": (1, "a live session lost what it had acknowledged"),
    },
    "endings": {
        "names_only": (0, "E2:"),
        "volatile": (0, "E3:"),
        "uncarried": (0, "E1:"),
        "stranger": (0, "E1:"),
        "own_eyes": (3, "E3:"),
    },
    "exclusion": {
        "admits_writers": (1, "an exclusive session is not the only one that writes"),
        "joins_writers": (0, "an exclusive session is not the only one that writes"),
        "judged_on_arrival": (3, "an exclusive session is not the only one that writes"),
        "hasty_way": (1, "a session made way although it relies on an answer"),
        "take_over_way": (1, "a session made way although it relies on an answer"),
        "told_to_the_end": (46, "a session made way although it relies on an answer"),
    },
    "growth": {
        "unfenced": (0, "a blob is missing"),
        "one_voter": (3, "map.propose"),
        "single_holder": (0, "a synced chunk is lost"),
        "missed_step": (18, "must compare partition"),
    },
    "handoff": {
        "strict": (0, "H3: a write fails"),
        "one_holder": (9, "H1:"),
        "one_zone": (3, "H1: when it is acknowledged"),
        "forgetful": (0, "H1: after a power cut"),
        "replicas_only": (0, "H2: reading a reachable"),
        "hasty_loss": (0, "H2: reading an unreachable"),
        "no_delivery": (0, "H1: after"),
        "early_discard": (0, "H1: after a GC cycle"),
        "no_veto": (5, "H1: after a removal"),
    },
    "home": {
        "empty_window": (0, "not serializable: other effects"),
        "local_floor": (11, "not serializable: other effects"),
        "early_conflict": (0, "a verdict was not final"),
        "no_intra_batch": (0, "not serializable: other effects"),
        "no_intra_request": (2, "not serializable: other effects"),
        "volatile_dedup": (0, "control state is no function of the journal"),
        "dedup_at_arrival": (0, "a verdict was not final"),
        "no_group_reads": (34, "not serializable: other effects"),
        "nonce_ignored": (0, "one open made two sessions"),
        "read_unconfirmed": (1, "a live session was ended"),
        "watch_unconfirmed": (0, "a watch missed a commit that was answered before it began"),
        "wall_stamps": (0, "stamps do not grow"),
        "busy_final": (1, "effect of an operation that was answered an error"),
        "rerun_unknown": (4, "applied twice"),
        "put_inode": (0, "entry count drifted"),
        "error_unvalidated": (0, "stale answer"),
    },
    "homes": {
        "unconfirmed": (2, "a watch missed a commit that was answered before it began"),
        "answer_early": (0, "ok without effect"),
        "volatile_dedup": (0, "a verdict was not final"),
        "empty_rebuild": (5, "not serializable: other effects"),
        "lost_is_conflict": (18, "a verdict was not final"),
        "hasty_checkpoint": (2, "a checkpoint's tree is not the state that it covers"),
        "trust-cache": (25, "StoreFailed: journal log"),
    },
    "intents": {
        "lone": (1, "I3:"),
        "few": (0, "I3:"),
        "unsealed": (0, "I3:"),
        "unsynced": (0, "I1:"),
        "closing": (3, "I3:"),
        "succeeding": (3, "I3:"),
        "marking": (0, "I3:"),
        "moving": (3, "I3:"),
        "heedless": (1, "I3:"),
        "patient": (0, "I5:"),
    },
    "keys": {
        "late_context": (50, "K2:"),
        "second_write": (1, "K3:"),
        "wide_context": (1, "K2:"),
        "any_key": (12, "K2:"),
        "no_retry": (1, "K4:"),
        "short_receipt": (36, "K3:"),
    },
    "partitions": {
        "no_handover": (0, "P2:"),
        "all_ghosts": (0, "P2:"),
        "replicas_only": (0, "P1:"),
        "no_horizon": (0, "P3:"),
        "purged_reset": (0, "P3:"),
    },
    "keyspaces": {
        "late_expiry": (0, "T5:"),
        "blank_member": (5, "T7:"),
        "kept_rows": (7, "T9:"),
        "counted_tombstones": (7, "T9:"),
    },
    "kv": {
        "allcontext": (0, "covered: "),
        "amnesia": (26, "fresh: "),
        "hasty": (0, "copies: "),
        "limitmerge": (1, "covered: "),
        "m3": (4, "copies: "),
        "mergenewer": (0, "covered: "),
        "mergesees": (1, "covered: "),
        "mintagain": (10, "resend: "),
        "mintb": (3, "actors: "),
        "nocontext": (0, "dead: "),
        "nodigest": (1, "converged: "),
        "nodot": (3, "unique: "),
        "nofence": (4, "fresh: "),
        "nopr": (24, "fresh: "),
        "nopull": (26, "fresh: "),
        "nopw": (1, "copies: "),
        "noreadfence": (4, "fresh: "),
        "norepair": (9, "fresh: "),
        "oldhints": (70, "dead: "),
        "owncopy": (0, "copies: "),
        "r-1": (0, "fresh: "),
        "repair1": (3, "fresh: "),
        "repairpw": (58, "fresh: "),
        "resend": (0, "resend: "),
        "showsold": (26, "fresh: "),
        "w-1": (0, "copies: "),
        "writea": (1, "copies: "),
        "writeb": (1, "copies: "),
    },
    "locks": {
        "no_proof": (9, "fenced without a rival"),
        "forgetful": (1, "got a lock that another client holds"),
        "unfenced": (18, " where only "),
        "kept_book": (1, "got a lock that another client holds"),
        "unlock_first": (1, " where only "),
        "blind": (2, " where only "),
        "data_kept": (6, " where only "),
    },
    "maps": {
        "phase_early": (1, "is not at"),
        "wipe_early": (1, "a transition does not end"),
        "no_boot_check": (1, "serves on a copy of its directory"),
        "climbing": (1, "serves on a copy of its directory"),
        "fork_accepted": (3, "took a map that contradicts its own"),
    },
    "merge": {
        "last_writer_wins": (2, "lost write"),
        "delete_wins": (2, "lost write"),
        "absent_is_new": (1, "false conflict"),
        "absent_is_deleted": (0, "divergence"),
        "old_attribute_stays": (12, "lost attribute"),
        "replaces_unseen": (9, "lost write"),
        "ignores_local_write": (15, "lost write"),
        "overwrite_unnoticed": (17, "lost write"),
        "no_receipts": (0, "applying made a change"),
        "unfenced": (3, "resurrection"),
        "same_actor": (19, "resurrection"),
        "no_cycle_check": (4, "its own ancestor"),
        "no_revival": (14, "not applied"),
        "any_order": (0, "not applied"),
        "own_name_wins": (4, "endless merging"),
        "size_is_content": (1, "lost write"),
        "nothing_saved": (1, "lost write"),
        "extents_stay": (1, "leftovers"),
        "names_keep_nothing": (3, "lost choice"),
        "resolution_only_deletes": (3, "lost choice"),
        "loser_keeps_inode": (21, "mixed versions"),
        "kept_not_fetched": (3, "nobody wrote"),
    },
    "mounts": {
        "unfenced": (92, "M5:"),
        "early_rename": (729, "M2: a write is missing after its rename"),
        "narrow_unlock": (56, "M2: a lock holder misses a change"),
        "late_write": (87, "M2: a failed change has landed late"),
        "provisional": (14, "M4:"),
        "contested": (380, "M5:"),
        "own_truncation": (267, "after the truncate of"),
        "own_commit": (140, "M4: a record is repeated"),
        "hasty_snapshot": (808, "M2: a snapshot lacks a change"),
    },
    "operator": {
        "no_probe": (25, "O2: health is OK, but the disk"),
        "no_audit": (35, "O1: coded is called healthy"),
        "no_snapshots": (35, "O5: `fsck --lost` is wrong"),
        "no_stand_ins": (36, "works, but is called"),
        "no_amendments": (50, "O3: the advice does not end {'DISK_FULL'"),
        "no_lock_history": (63, "O10:"),
        "own_clock": (257, "O6:"),
        "blind_expiry": (257, "O6:"),
        "no_corruption_log": (267, "O8: health lacks DISK_CORRUPTING"),
    },
    "orphans": {
        "deaf": (0, "O1:"),
        "trusting": (2, "O1:"),
        "silent": (1, "O1:"),
    },
    "recovery": {
        "drops_undecided": (0, "has lost commit"),
        "heeds_excluded": (0, "has seen forks"),
    },
    "ranges": {
        "first_copy": (0, "R3:"),
        "whole_replies": (2, "R2:"),
    },
    "redundancy": {
        "hasty": (0, "was not away for"),
        "deaf": (0, "s not (3,) are out"),
        "forever": (0, "s not () are out"),
    },
    "reintegration": {
        "discard": (0, "R1:"),
        "overwrite": (31, "R2:"),
        "repeat": (7, "R8:"),
        "repeat_own": (15, "R8:"),
        "unfenced": (9, "R6:"),
        "silent": (0, "R5:"),
        "partial": (1, "R7:"),
        "timid": (3, "R8:"),
    },
    "rivals": {
        "memory_only": (0, "F1:"),
        "reader_ends": (1, "F1:"),
        "unrecorded": (2, "F2:"),
        "unseen_locks": (4, "F2:"),
        "readmitted": (9, "F2:"),
        "whole_loan": (0, "F1:"),
        "beyond_loan": (13, "F2:"),
        "no_spans": (2, "F2:"),
        "old_checkpoint": (10, "F2:"),
    },
    "rollback": {
        "delegated": (12, "not serializable: other effects"),
        "beside_others": (0, "rolled back by a session that is not alone"),
        "old_reads": (0, "not serializable: other effects"),
    },
    "rollovers": {"inodes_run_out": (0, "R2:")},
    "rounds": {
        "unread": (0, "not serializable: other effects"),
        "taken_over": (25, "not serializable: other effects"),
    },
    "sites": {
        "trees_collected": (0, "liveness: volume v is not in sync"),
        "no_chunks": (1, "G4:"),
        "mirror_in_parts": (0, "G4: the mirror"),
    },
    "stripes": {
        "copy-only": (0, "F2:"),
        "rebuild-only": (0, "F7: a move"),
        "old-stamp": (0, "F5:"),
        "new-stamp": (0, "F6:"),
        "retry-parity": (0, "F7: an idle"),
        "unsynced": (0, "F3:"),
        "await-aborted": (0, "F4:"),
        "quorum-of-k": (1, "F1:"),
        "quorum-of-servers": (1, "F1:"),
        "put-unsynced": (2, "F1:"),
    },
    "succession": {
        "past_holders": (5, "an entry of another session under a delegation"),
        "past_writers": (3, "an exclusive session is not the only one that writes"),
        "old_epoch": (0, "an epoch was used twice"),
        "taken_over": (0, "opened without a session in the journal"),
        "told_early": (1, "a late request of a dead process was taken"),
        "outcome_early": (30, "the reply to a successor differs from the journal"),
    },
    "sweep": {
        "late_commit": (113, "C4:"),
        "any_commit": (15, "C4:"),
        "last_round": (30, "C4:"),
        "no_day": (110, "C7:"),
        "no_states": (3, "C4:"),
        "no_recheck": (30, "C4:"),
        "no_node_recheck": (0, "C4:"),
        "untouched": (122, "C4:"),
        "unjudged": (0, "C6:"),
        "for_ever": (5, "C6:"),
        "half_counted": (3, "C4:"),
        "base_freed": (2, "C4:"),
        "base_kept": (2, "C6:"),
    },
    "sync": {
        "notall": (51, "deleted values are back"),
        "moving": (3, "deleted values are back"),
        "former": (8, "deleted values are back"),
        "nodigest": (0, "equal copies have different digests"),
    },
    "volume": {
        "no_barrier": (11, "C1:"),
        "fold_drops": (4, "V2:"),
        "wrong_nlink": (4, "has nlink"),
        "page_order": (0, "C3:"),
        "newest_first": (4, "V4:"),
        "early_sync": (1, "V4:"),
    },
    "year": {
        "no_budget": (13, "Y2:"),
        "aged_from_start": (37, "Y1:"),
        "no_margin": (13, "Y6:"),
        "quota_only": (13, "Y3:"),
        "no_minimum": (13, "Y5:"),
        "silent": (13, "Y4:"),
        "no_anchors": (13, "Y7:"),
    },
}

# The files that test these scenarios' mutants need more than a seed, and check their own tables.
OWN_TABLES = {
    "amendments",  # test_amendments.py
    "freezes",  # test_freezes.py
    "gossip",  # test_gossip.py
    "joint",  # tests/property/test_joint.py
    "journal",  # test_journal_cores.py and test_journal_hosts.py
    "links",  # test_slow_links.py
    "overload",  # test_overload.py
}
# Random schedules expose these mutants too rarely, so a fixed sequence of steps does.
DIRECTED = {
    "delegation": set(leader_stories.DELEGATION),  # test_rare_mutants.py
    "home": set(leader_stories.HOME),  # test_rare_mutants.py
    "keyspaces": set(keyspace_stories.STORIES),  # test_rare_mutants.py
    "kv": set(SCHEDULES),  # test_kv_directed.py
    "mounts": {"early_record"},  # test_mounts.py
    "spool": set(oplock_stories.STORIES),  # test_oplock_hazards.py
    "subtrees": set(STORIES),  # test_lease_hazards.py
    "sweep": {"unaware", "given_up"},  # unit/metadata/gc: test_missed_rounds.py, test_midround.py
    "sync": {"oldhint", "nograce"},  # test_sync.py
}
# One run of these scenarios takes many CPU seconds, so the full tier has only their first mutant.
EXPENSIVE = {
    *("collect", "collect_stripes", "endings", "growth", "intents", "maps", "operator"),
    *("partitions", "redundancy", "sites"),
}
CASES = [
    pytest.param(name, mutant, marks=pytest.mark.slow if index and name in EXPENSIVE else ())
    for name in PINS
    for index, mutant in enumerate(PINS[name])
]


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize(("name", "mutant"), CASES)
def test_a_mutant_causes_its_violation(name, mutant):
    last_good, violation = PINS[name][mutant]
    step = len(WORKLOADS) if name == "mounts" else 1  # These seeds have the same main workload.
    seeds = SEEDS[last_good % step :: step]
    run = partial(SCENARIOS[name].run, mutant=mutant)
    expect_violation(run, last_good, violation, seeds=seeds)


def test_every_mutant_has_a_test():
    tested = {name: {*PINS.get(name, ()), *DIRECTED.get(name, ())} for name in PINS | DIRECTED}
    assert tested == {n: set(s.MUTANTS) for n, s in SCENARIOS.items() if n not in OWN_TABLES}

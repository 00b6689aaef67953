"""Concurrent programs on two mounts see a consistent history, and the checker detects violations.

No two histories are alike, and faults leave outcomes unknown.  So a mutant must make something that is
impossible in any history, whatever else happened at that time.
"""

from dataclasses import replace

import pytest

from tests.contest.program import packed, unpacked
from tests.contest.run import Contest, read

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("pyfuse3 delivers no locks")]


@pytest.fixture(scope="module")
def history(sides, tmp_path_factory):
    """A short run, in which processes stop for a moment."""
    contest = Contest(sides.cluster, tmp_path_factory.mktemp("contest"), seed=1, programs=2)
    try:
        wrong = contest.run(12, stops=(0.3, 1, 2))
    finally:
        contest.close()
    assert wrong == []
    assert contest.oplocks
    return contest.history


def pick(judge, kind, test=lambda _: True):
    """The first successful call, before which the fewest outcomes are unknown."""
    found = [c for c in judge.calls(kind) if c.result == "ok" and test(c)]
    return min(found, key=lambda c: c.returned)


def last_log(judge):
    """The last read of a log that has several lines."""
    return pick(
        judge, "read", lambda c: c.who.startswith("last") and unpacked(c.value).count(b"\n") > 3
    )


def a_line_is_lost(judge):
    log = last_log(judge)
    lines = unpacked(log.value).splitlines(keepends=True)
    log.value = packed(b"".join(lines[:2] + lines[3:]))


def a_line_is_there_twice(judge):
    log = last_log(judge)
    lines = unpacked(log.value).splitlines(keepends=True)
    log.value = packed(b"".join([*lines, lines[0]]))


def a_line_is_torn(judge):
    log = last_log(judge)
    first, second, *lines = unpacked(log.value).splitlines(keepends=True)
    log.value = packed(b"".join([first[:-3], second, first[-3:], *lines]))


def a_lock_is_granted_twice(judge):
    locked = pick(
        judge, "lock", lambda c: not c.what[2] and not judge.lost(c.mount, c.called, c.returned)
    )
    judge.programs.append([replace(locked, who="99.1.0")])


def a_lock_holder_reads_stale_data(judge):
    read = pick(judge, "read", lambda c: c.what[1] != "log" and len(unpacked(c.value)) > 10)
    read.value = packed(unpacked(read.value)[:-1] + b"?")


def a_name_is_made_twice(judge):
    """No program uses this name. Any other name could have been removed in between."""
    made, settled = pick(judge, "create"), pick(judge, "settle")
    for mount in (0, 1):
        call = replace(made, who=f"99.{mount}.0", what=("create", "0/twice", mount))
        judge.programs.append([call, settled])


def an_open_file_becomes_another(judge):
    pick(judge, "look", lambda c: c.what[1] is not None).value[0] = "9.9.9:1"


def a_program_gets_estale(judge):
    pick(judge, "hold").result = "ESTALE"


@pytest.mark.full
def test_the_history_of_programs_on_two_mounts_is_consistent(history):
    judge = read(history)
    assert judge.run() == []
    assert not judge.undecided
    assert len(judge.calls("lock")) > 10
    assert len(judge.calls("append")) > 10


@pytest.mark.full
@pytest.mark.parametrize(
    ("mutant", "words"),
    [
        (a_line_is_lost, "differs between mounts"),
        (a_line_is_there_twice, "a line is there twice"),
        (a_line_is_torn, "a line that nobody wrote"),
        (a_lock_is_granted_twice, "locked twice at once"),
        (a_lock_holder_reads_stale_data, "not what its last owner"),
        (a_name_is_made_twice, "0/twice"),
        (an_open_file_becomes_another, "a file that is open has changed"),
        (a_program_gets_estale, "an error for no reason"),
    ],
)
def test_the_checker_finds_an_impossible_history(history, mutant, words):
    judge = read(history)
    mutant(judge)
    assert words in "\n".join(judge.run())

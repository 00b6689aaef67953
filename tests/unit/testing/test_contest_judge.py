"""How the contest checker treats lost writes under locks, and stale names."""

import pytest

from tests.contest.judge import MAX_CONTENTS, Call, Fault, Judge
from tests.contest.program import SLOT, packed


def sections(count, *, read):
    """Each under the lock of one file: writes a place of its own, its mount is then killed."""
    for number in range(count):
        at, who = 10.0 * number, f"{number}.{number}.0"
        calls = [
            Call(who, ("lock", "slots1", False), at, at + 1, "ok"),
            Call(who, ("write", "slots1", number, packed(b"x")), at + 1, at + 2, "ok"),
            Call(who, ("unlock", "slots1"), at + 2, at + 3, "ok"),
        ]
        if number == count - 1:
            value = packed(read.ljust(SLOT, b"\0"))
            calls.insert(1, Call(who, ("read", "slots1"), at + 1, at + 1, "ok", value))
        yield calls


def judged(count, read):
    faults = [Fault(n, "kill", 10.0 * n + 3, 10.0 * n + 4) for n in range(count)]
    judge = Judge([*sections(count, read=read)], faults)
    judge.locks()
    return judge


def test_each_write_of_a_killed_mount_may_be_lost_or_kept():
    for possible in (b"", b"x", b"\0x", b"xxx"):
        assert judged(4, possible).wrong == []
    assert judged(4, b"x?").wrong


@pytest.mark.full
def test_contents_are_followed_while_they_are_few():
    judge = judged(MAX_CONTENTS, b"x?")
    assert judge.unfollowed == 1
    assert judge.wrong == []


def names(*programs):
    """What is wrong with calls of (what, called, returned, result); the first call of all makes `d/a`."""
    made = Call("9.9.0", ("create", "d/a", 1), 0, 1, "ok")
    settled = ("settle", "d"), 90, 91, "ok"
    judge = Judge(
        [
            [made, Call("9.9.0", *settled)],
            *(
                [
                    Call(f"{i}.{i}.0", *call[:3], *("ok", 1) if call[3] == 1 else call[3:])
                    for call in (*calls, settled)
                ]
                for i, calls in enumerate(programs)
            ),
        ]
    )
    judge.names()
    return judge.wrong


def test_a_name_may_be_stale_but_not_older_than_the_changes_of_its_own_mount():
    seen = ("lookup", "d/b"), 21.0, 21.1, 1
    renamed = ("rename", "d/a", "d/b", 0), 20.0, 20.9, "ok"
    removed_after = ("unlink", "d/b"), 20.5, 20.6, "ok"
    assert names([renamed, seen], [removed_after]) == []  # the mount knows it as of the rename
    removed_here = ("unlink", "d/b"), 20.91, 20.95, "ok"
    assert names([renamed, removed_here, seen])
    assert names(
        [renamed], [(("unlink", "d/b"), 21.0, 21.1, "ok"), (("lookup", "d/b"), 22.0, 22.1, 1)]
    )

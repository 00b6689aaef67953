"""The leader tracks open orphans, and whether a session is the only one.

An *orphan* is a file without a name that may still be open. Each session reports the last journal
entry that it has seen (`have`) and its open orphans. `judge` asks about a removal in the entry
`seq`. In the answer, `read` says that all sessions have seen the removal, and `told` that all
writing sessions can report their orphans.
"""

import pytest

from dfs.metadata.leader.clients.open_orphans import (
    REPORT_TIMEOUT,
    SPARE,
    OpenOrphanReports,
    OrphanUsage,
)
from dfs.metadata.leader.commit.requests import Open
from dfs.metadata.leader.sessions import SessionRecord
from dfs.volume import entries, items
from tests.support.protocol.changes import put, txn
from tests.unit.metadata.leader.core_journal import Journal, commit

# A client declares its abilities in the first bytes of its session's nonce.
NEW, OLD = entries.REPORTS_ORPHANS, entries.REPORTS_GC_CYCLE


def sessions(*kinds):
    return [
        SessionRecord(n, mode, start + b"%d" % n, "") for n, (mode, start) in enumerate(kinds, 1)
    ]


def judge(holdings, seq, found, silent=()):
    return holdings.usage(seq, found, lambda sid: REPORT_TIMEOUT + 1 if sid in silent else 1.0)


def test_every_session_must_have_seen_the_removal():
    found, holdings = sessions(("rw", NEW), ("ro", NEW)), OpenOrphanReports()
    assert not judge(holdings, 5, found).read
    holdings.report(sid=1, have=5, inos=(7,), sessions={1, 2})
    assert not judge(holdings, 5, found).read
    assert judge(holdings, 5, found, silent={2}) == OrphanUsage(read=True, told=True, inos=(7,))
    holdings.report(sid=2, have=6, inos=(7, 8), sessions={1, 2})
    assert judge(holdings, 5, found).inos == (7, 8)
    assert not judge(holdings, 6, found).read
    holdings.report(sid=1, have=6, inos=(), sessions={1, 2})
    holdings.report(sid=1, have=5, inos=(9,), sessions={1, 2})  # it was overtaken
    assert judge(holdings, 6, found).inos == (7, 8)


@pytest.mark.parametrize(("mode", "complete"), [("rw", False), ("ro", True)])
def test_older_programs_are_not_waited_for(mode, complete):
    holdings = OpenOrphanReports()
    holdings.report(sid=1, have=5, inos=(), sessions={1, 2})
    assert judge(holdings, 5, sessions(("rw", NEW), (mode, OLD))) == OrphanUsage(True, complete, ())


def test_reports_of_closed_sessions_are_dropped():
    holdings = OpenOrphanReports()
    for sid in range(1000):
        holdings.report(sid=sid, have=5, inos=(sid,), sessions={sid})
        assert len(holdings._reports) <= SPARE + 2


def test_a_commit_that_assumes_a_lone_session_conflicts_with_an_open():
    j = Journal(sessions=1)
    base = j.core.seq
    # `COMPANY_KEY` is never stored. Reading it makes a transaction depend on the open sessions.
    alone = txn(put(5), groups=(items.COMPANY_KEY,))
    assert j.run(commit(alone, sid=1, no=1, base=base)).verdicts == (True,)
    j.run(Open(sid=2, mode="ro", nonce=b"2", name=""))
    assert j.run(commit(alone, sid=1, no=2, base=base)).verdicts == (False,)
    assert j.run(commit(alone, sid=1, no=2, base=j.core.seq)).verdicts == (True,)
    assert j.again().changed_since(base, (), (items.COMPANY_KEY,))  # every other replica agrees

"""The leader's table of oplocks.

An *oplock* reserves a key, such as a name in a shared directory, for one session (`sid`). A session
numbers its requests (`serial`), and `release` ends those up to `upto` except for `kept`. An
*inherited* session may have oplocks from an earlier leader. It stays `unknown` until it has
released all requests up to the serial number in its first answer to this leader.
"""

from dfs.metadata.leader.leases.oplock_table import MAX_OPLOCKS, OplockTable


def test_a_key_is_free_only_after_all_its_requests_are_released():
    table = OplockTable(inherited=())
    assert table.grant(sid=7, serial=1, keys=(b"a", b"b"))
    assert table.grant(sid=7, serial=2, keys=(b"a", b"c"))
    table.release(sid=7, upto=2, kept={1})
    assert [table.owners([key]) for key in (b"a", b"b", b"c")] == [{7}, {7}, set()]
    table.release(sid=7, upto=2, kept=())
    assert not table.owners([b"a", b"b"])
    assert not table.has_oplocks(7)


def test_repeated_requests_and_old_releases_change_nothing():
    table = OplockTable(inherited=())
    assert table.grant(sid=7, serial=2, keys=(b"a",))
    assert table.grant(sid=7, serial=2, keys=(b"a",))
    assert not table.grant(sid=7, serial=2, keys=(b"b",))
    table.release(sid=7, upto=1, kept=())
    assert table.owners([b"a"]) == {7}
    table.release(sid=7, upto=2, kept=())
    assert not table.owners([b"a", b"b"])


def test_an_inherited_holder_is_unknown_until_it_has_released_its_earlier_requests():
    table = OplockTable(inherited=[7])
    table.release(sid=7, upto=3, kept=())
    table.note_answer(sid=7, serial=5)
    table.release(sid=7, upto=4, kept=())
    table.release(sid=7, upto=6, kept={5})
    assert 7 in table.unknown
    table.note_answer(sid=7, serial=9)
    table.release(sid=7, upto=6, kept={6})
    assert not table.unknown


def test_oplocks_are_limited_for_each_session_and_end_with_its_leases():
    table = OplockTable(inherited=[7])
    assert table.grant(sid=7, serial=1, keys=[b"%d" % n for n in range(MAX_OPLOCKS)])
    assert not table.grant(sid=7, serial=2, keys=(b"a",))
    assert table.grant(sid=8, serial=1, keys=(b"a",))
    table.retain({8})
    assert table.owners([b"0", b"a"]) == {8}
    assert not table.unknown

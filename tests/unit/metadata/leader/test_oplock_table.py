"""The leader's table of oplocks."""

from dfs.metadata.leader.oplock_table import MAX_OPLOCKS, OplockTable


def test_a_key_is_free_only_after_all_its_requests_are_released():
    table = OplockTable(())
    assert table.grant(7, 1, (b"a", b"b"))
    assert table.grant(7, 2, (b"a", b"c"))
    table.release(7, 2, {1})
    assert [table.owners([key]) for key in (b"a", b"b", b"c")] == [{7}, {7}, set()]
    table.release(7, 2, ())
    assert not table.owners([b"a", b"b"])
    assert not table.has_oplocks(7)


def test_repeated_requests_and_old_releases_change_nothing():
    table = OplockTable(())
    assert table.grant(7, 2, (b"a",))
    assert table.grant(7, 2, (b"a",))
    assert not table.grant(7, 2, (b"b",))
    table.release(7, 1, ())
    assert table.owners([b"a"]) == {7}
    table.release(7, 2, ())
    assert not table.owners([b"a", b"b"])


def test_an_inherited_holder_is_unknown_until_it_has_released_its_earlier_requests():
    table = OplockTable([7])
    table.release(7, 3, ())
    table.note_answer(7, 5)
    table.release(7, 4, ())
    table.release(7, 6, {5})
    assert 7 in table.unknown
    table.note_answer(7, 9)
    table.release(7, 6, {6})
    assert not table.unknown


def test_oplocks_are_limited_for_each_session_and_end_with_its_leases():
    table = OplockTable([7])
    assert table.grant(7, 1, [b"%d" % n for n in range(MAX_OPLOCKS)])
    assert not table.grant(7, 2, (b"a",))
    assert table.grant(8, 1, (b"a",))
    table.retain({8})
    assert table.owners([b"0", b"a"]) == {8}
    assert not table.unknown

"""When a session may use its oplocks, and when it releases them."""

from dfs.client.session.commit.write_lease import WriteLease
from dfs.client.session.leases.own_oplocks import MAX_GRANTS, OplockGrant, OwnOplocks
from dfs.volume.items import inode_key
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import NodeCache, View

KEY = inode_key(5)


def grant(oplocks, keep_until=0.0, serial=0):
    serial = serial or oplocks.begin_request()
    oplocks.note_grant(OplockGrant(serial, (KEY,), 0.0, keep_until), "ballot")
    oplocks.end_request(serial)


def released(oplocks):
    _, upto, *kept = oplocks.report(0.0)
    return set(range(1, upto + 1)) - set(kept)


def test_a_ticket_releases_oplocks_but_not_requests_in_flight():
    oplocks = OwnOplocks(WriteLease())
    grant(oplocks)
    late = oplocks.begin_request()
    assert oplocks.trusted_ballot
    assert not released(oplocks)
    oplocks.note_ticket(0.0)
    assert not oplocks.holds([KEY], 0.0)
    assert released(oplocks) == {1}
    grant(oplocks, serial=late)
    assert oplocks.holds([KEY], 0.0)
    assert oplocks.trusted_ballot is None


def test_a_release_waits_for_every_batch_that_shares_an_intent_with_its_changes():
    lease, view = WriteLease(), View(NodeCache(), b"", 0, b"salt")
    lease.grant(1, partial=True)
    oplocks, txn = OwnOplocks(lease), LocalTxn(view)
    txn.delete(KEY)
    grant(oplocks)
    lease.apply(view, txn, 0, 0.0)
    lease.close_oldest(view)
    oplocks.note_ticket(0.0)
    assert not released(oplocks)
    lease.apply(view, txn, 0, 0.0)
    lease.start_intent()
    lease.confirm(view, 1, 1)
    assert not released(oplocks)
    lease.confirm(view, 2, 2)
    assert released(oplocks) == {1}


def test_oplocks_of_a_validated_transaction_are_neither_used_nor_released():
    oplocks = OwnOplocks(WriteLease())
    grant(oplocks)
    pending = [oplocks.find([KEY], 0.0)]
    oplocks.committing = lambda: pending
    assert not oplocks.holds([KEY], 0.0)
    oplocks.note_ticket(0.0)
    assert not released(oplocks)
    assert oplocks.are_granted(pending.pop())
    oplocks.note_ticket(0.0)
    assert released(oplocks) == {1}


def test_a_collecting_operation_keeps_its_oplocks_for_a_limited_time():
    oplocks = OwnOplocks(WriteLease())
    grant(oplocks, keep_until=1.0)
    oplocks.note_ticket(0.5)
    assert oplocks.holds([KEY], 0.5)
    oplocks.note_ticket(1.0)
    assert not oplocks.holds([KEY], 1.0)


def test_a_grant_that_arrives_after_the_end_of_a_lease_is_ignored():
    oplocks = OwnOplocks(WriteLease())
    serial = oplocks.begin_request()
    oplocks.clear()
    grant(oplocks, serial=serial)
    assert not oplocks.holds([KEY], 0.0)


def test_the_number_of_unreleased_grants_is_limited():
    oplocks = OwnOplocks(WriteLease())
    for _ in range(3 * MAX_GRANTS):
        grant(oplocks)
    assert len(released(oplocks)) >= 2 * MAX_GRANTS

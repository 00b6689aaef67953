"""When a session may use its claims, and when it releases them."""

from dfs.client.session.own_claims import MAX_GRANTS, ClaimGrant, OwnClaims
from dfs.client.session.write_lease import WriteLease
from dfs.volume.items import inode_key
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import NodeCache, View

KEY = inode_key(5)


def grant(claims, keep_until=0.0, serial=0):
    serial = serial or claims.begin_request()
    claims.note_grant(ClaimGrant(serial, (KEY,), 0.0, keep_until), "ballot")
    claims.end_request(serial)


def released(claims):
    _, upto, *kept = claims.report(0.0)
    return set(range(1, upto + 1)) - set(kept)


def test_a_ticket_releases_claims_but_not_requests_in_flight():
    claims = OwnClaims(WriteLease())
    grant(claims)
    late = claims.begin_request()
    assert claims.trusted_ballot
    assert not released(claims)
    claims.note_ticket(0.0)
    assert not claims.holds([KEY], 0.0)
    assert released(claims) == {1}
    grant(claims, serial=late)
    assert claims.holds([KEY], 0.0)
    assert claims.trusted_ballot is None


def test_a_release_waits_for_every_batch_that_shares_an_intent_with_its_changes():
    lease, view = WriteLease(), View(NodeCache(), b"", 0, b"salt")
    lease.grant(1, partial=True)
    claims, txn = OwnClaims(lease), LocalTxn(view)
    txn.delete(KEY)
    grant(claims)
    lease.apply(view, txn, 0, 0.0)
    lease.close_oldest(view)
    claims.note_ticket(0.0)
    assert not released(claims)
    lease.apply(view, txn, 0, 0.0)
    lease.start_intent()
    lease.confirm(view, 1, 1)
    assert not released(claims)
    lease.confirm(view, 2, 2)
    assert released(claims) == {1}


def test_claims_of_a_validated_transaction_are_neither_used_nor_released():
    claims = OwnClaims(WriteLease())
    grant(claims)
    pending = [claims.find([KEY], 0.0)]
    claims.committing = lambda: pending
    assert not claims.holds([KEY], 0.0)
    claims.note_ticket(0.0)
    assert not released(claims)
    assert claims.are_granted(pending.pop())
    claims.note_ticket(0.0)
    assert released(claims) == {1}


def test_a_collecting_operation_keeps_its_claims_for_a_limited_time():
    claims = OwnClaims(WriteLease())
    grant(claims, keep_until=1.0)
    claims.note_ticket(0.5)
    assert claims.holds([KEY], 0.5)
    claims.note_ticket(1.0)
    assert not claims.holds([KEY], 1.0)


def test_a_grant_that_arrives_after_the_end_of_a_lease_is_ignored():
    claims = OwnClaims(WriteLease())
    serial = claims.begin_request()
    claims.clear()
    grant(claims, serial=serial)
    assert not claims.holds([KEY], 0.0)


def test_the_number_of_unreleased_grants_is_limited():
    claims = OwnClaims(WriteLease())
    for _ in range(3 * MAX_GRANTS):
        grant(claims)
    assert len(released(claims)) >= 2 * MAX_GRANTS

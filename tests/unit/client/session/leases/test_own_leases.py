"""The phases and the timer that all leases of a session share."""

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.client.session.hooks import SessionHooks
from dfs.client.session.leases.own_leases import LeasePhase, OwnLease, OwnLeases
from dfs.volume.grants.leases import Lease

both_kinds = pytest.mark.parametrize("root", [ROOT_INO, 7], ids=["volume", "subtree"])


def grant(leases, root, epoch=1):
    own = OwnLease(Lease(sid=1, root=root, write=True, epoch=epoch), now=0.0)
    if root == ROOT_INO:
        leases.volume = own
    else:
        leases.subtrees[root] = own
    leases.renew(0.0)
    return own


def with_recall_hook():
    """Leases, and the list that collects the calls which would let them stop."""
    hooks = SessionHooks()
    recalls = []
    hooks.lease_recall = recalls.append
    return OwnLeases(hooks, wake=lambda: None), recalls


@both_kinds
def test_an_expired_lease_serves_again_after_a_renewal(root):
    leases, _ = with_recall_hook()
    own = grant(leases, root)
    assert leases.use(own, LEASE_SECONDS)
    assert not leases.use(own, LEASE_SECONDS + 1)
    leases.renew(5.0)
    leases.renew(0.5)  # A late reply to an older request shortens nothing.
    assert leases.use(own, LEASE_SECONDS + 5)


@both_kinds
def test_a_released_lease_serves_until_the_recall_hook_has_finished(root):
    leases, recalls = with_recall_hook()
    own = grant(leases, root)
    leases.release(own)
    leases.release(own)
    (stop,) = recalls
    assert leases.use(own, 1.0)
    assert not leases.is_stopping
    stop()
    assert not leases.use(own, 1.0)
    assert leases.is_stopping


@both_kinds
def test_a_late_recall_hook_does_not_stop_the_lease_of_the_next_session(root):
    leases, recalls = with_recall_hook()
    leases.release(grant(leases, root))
    leases.clear()
    own = grant(leases, root, epoch=3)
    recalls[0]()
    assert leases.use(own, 1.0)
    assert not leases.is_stopping


def test_the_lease_on_the_volume_excludes_others_until_its_return_is_sent():
    leases, recalls = with_recall_hook()
    own = grant(leases, ROOT_INO)
    leases.release(own)
    recalls[0]()
    assert leases.excludes_others(1.0)
    own.enter(LeasePhase.RETURNING)
    assert not leases.excludes_others(1.0)

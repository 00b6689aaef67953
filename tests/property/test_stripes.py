"""Stripe tables under random layouts and changes, and mutants of the placement's steps.

`Scheme(k, m)` splits a chunk into a stripe of k data and m parity fragments. A stripe table has one
row per partition, and position i of a row is the server of fragment i. Its *spread* is the largest
number of fragments of one stripe in one zone, rack, host and server. *Earmarks* remember the
positions of a server that is marked out, so that it gets them back when it returns.
"""

from collections import Counter
from dataclasses import astuple, replace
from itertools import chain, combinations
from random import Random

import pytest

from dfs.base.hashing import PARTITIONS
from dfs.base.ids import Scheme
from dfs.cluster.erasure.stripe_domains import DomainTree, spread_of
from dfs.cluster.erasure.stripe_placement import StripePlacer
from dfs.cluster.erasure.stripes import first_table, next_table, refusal
from dfs.cluster.node import ClusterNode
from dfs.testing.maps.layouts import moved_positions, new_disk

SCHEMES = [Scheme(2, 1), Scheme(3, 2), Scheme(4, 2), Scheme(6, 3)]


def server(host, disk, zones=0, weight=1.0):
    node = ClusterNode(
        100 * host + disk, *astuple(new_disk(host, disk, zones=zones, weight=weight))
    )
    return replace(node, rack=f"r{host // 4}")


def layout(random, hosts, disks):
    zones = random.randrange(4)
    return tuple(
        server(host, disk, zones, random.choice((1.0, 1.0, 2.0, 4.0)))
        for host in range(random.randint(2, hosts))
        for disk in range(random.randint(1, disks))
    )


def held(table):
    return Counter(chain.from_iterable(table.rows))


def check(table, servers, *, balanced=True):
    tree, spread = DomainTree(servers, table.scheme), spread_of(table.rows, servers)
    assert spread.server == 1, "crowded server"
    assert spread.host <= table.scheme.m, "crowded host"
    assert all(x <= limit for x, limit in zip(spread, tree.spread, strict=True)), "crowded domain"
    for old, new in zip(table.old or table.rows, table.rows, strict=True):
        assert all(new[i] == x for i, x in enumerate(old) if x in new), "shifted"
    if balanced:
        shares = {x: share * PARTITIONS for x, share in tree.shares().items()}
        assert dict(held(table)) == pytest.approx(shares, abs=3), "unbalanced"


@pytest.mark.full
def test_limits_and_refusals_agree_with_trying_every_row():
    outcomes = Counter()
    for seed in range(80):
        random = Random(seed)
        servers, scheme = layout(random, 6, 2), random.choice(SCHEMES[:3])
        rows = combinations([x.number for x in servers], scheme.width)
        safe = [x for row in rows if (x := spread_of([row], servers)).host <= scheme.m]
        assert bool(refusal(servers, scheme)) != bool(safe)
        assert not safe or DomainTree(servers, scheme).spread == min(safe)
        outcomes[bool(safe)] += 1
    assert min(outcomes[True], outcomes[False]) > 10


def test_shares_follow_weights_up_to_the_limit_of_a_host():
    servers = [server(0, 0, weight=30), server(0, 1, weight=10), server(1, 0, weight=2)]
    servers += [server(host, 0) for host in (2, 3, 4)]
    shares = DomainTree(servers, Scheme(2, 1)).shares()
    assert list(shares.values()) == pytest.approx([0.75, 0.25, 0.8, 0.4, 0.4, 0.4])


def test_a_host_with_conflicting_labels_still_counts_once():
    servers = tuple(replace(server(h, d), zone=f"{h}.{d}") for h in range(3) for d in range(2))
    assert spread_of(first_table(servers, Scheme(2, 1)).rows, servers).host == 1


@pytest.mark.full
@pytest.mark.sweep(range(4))
def test_random_changes_keep_tables_spread_balanced_and_stable(seed):
    random = Random(seed)
    scheme = random.choice(SCHEMES)
    while refusal(servers := layout(random, 10, 5), scheme):
        pass
    table = first_table(servers, scheme)
    check(table, servers)
    for step in range(4):
        one = random.choice(servers)
        others = tuple(x for x in servers if x is not one)
        after = random.choice(
            [
                others,
                tuple(x for x in servers if x.host != one.host),
                (*others, replace(one, chunk_weight=3 * one.chunk_weight)),
                (*servers, replace(one, number=5000 + step)),
                (*servers, server(20 + step, 0, 3), server(20 + step, 1, 3)),
            ]
        )
        if not refusal(after, scheme):
            table, servers = next_table(table, servers, after, ()), after
            check(table, servers)


def life_of_a_cluster(hosts, disks, scheme):
    """A disk is out and returns; then a disk is added, or a host."""
    servers = tuple(server(h, d) for h in range(hosts) for d in range(disks))
    table = first_table.__wrapped__(servers, scheme)  # a mutant must not use or fill the cache
    check(table, servers)
    out = next_table(table, servers, servers[1:], {0})
    check(out, servers[1:], balanced=False)
    assert moved_positions(table.rows, out.rows) == held(table)[0], "needless moves"
    back = next_table(out, servers[1:], servers, ())
    assert moved_positions(table.rows, back.rows) == len(back.earmarks) == 0, "not restored"
    more = (*servers, server(0, disks))
    grown = next_table(table, servers, more, ())
    check(grown, more)
    fair = PARTITIONS * scheme.width / len(more)
    assert moved_positions(table.rows, grown.rows) <= 1.02 * fair, "needless moves"
    more = (*servers, *(server(hosts, d) for d in range(disks)))
    check(next_table(table, servers, more, ()), more)


@pytest.mark.full
@pytest.mark.parametrize(("hosts", "disks"), [(3, 4), (5, 2), (20, 10)])
def test_changes_move_only_their_share(hosts, disks):
    life_of_a_cluster(hosts, disks, Scheme(4, 2))


@pytest.mark.full
def test_reads_and_rebuilds_are_spread_over_all_servers():
    servers = tuple(server(h, d) for h in range(10) for d in range(4))
    rows = first_table(servers, Scheme(4, 2)).rows
    data = Counter(x for row in rows for x in row[:4]).values()
    assert max(data) < 1.25 * min(data)
    partners = Counter(x for row in rows if 0 in row for x in row if x).values()
    assert len(partners) == 36  # all disks of the nine other hosts
    assert max(partners) < 2 * min(partners)


PLACE = StripePlacer.place
MUTANTS = {
    "no limits": ("_fits", lambda *_: True, "crowded"),
    "no eviction": ("_evict", lambda *_: None, "crowded"),
    "no balance": ("_balance", lambda *_: None, "unbalanced"),
    "no positions": ("_arranged", lambda _, servers, *__: tuple(servers), "shifted"),
    "no earmarks": ("place", lambda s, old, _, **kw: PLACE(s, old, old, **kw), "not restored"),
    "redrawn": ("place", lambda s, old, _, **kw: PLACE(s, old, [()] * len(old), **kw), "needless"),
}


@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS)
def test_mutants_are_caught(mutant, monkeypatch):
    method, broken, violation = MUTANTS[mutant]
    monkeypatch.setattr(StripePlacer, method, broken)
    with pytest.raises(AssertionError, match=violation):
        life_of_a_cluster(5, 2, Scheme(4, 2))

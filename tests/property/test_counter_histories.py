"""Seeded histories of one counter, judged by a model that only has sets of increments.

Replicas and lone nodes increment, delete, expire and merge, each by its own clock. The model knows
no runs and no marks. An increment ends through a delete that has seen it, or through the expiry of
an increment that has seen it. Each amount is another power of four, so a sum shows its increments.
"""

from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import count
from random import Random

import pytest

from dfs.cluster.keyspaces import ACTIVE, COUNTER, DELETE, INCREMENT, Keyspace
from dfs.metadata.kv import readout, versions
from dfs.metadata.kv.keyspaces import counters, datatypes
from dfs.metadata.kv.keyspaces.counters import CounterState
from dfs.metadata.kv.keyspaces.datatypes import NEVER, KeyspaceWrite
from dfs.metadata.kv.receipts import WriteOrigin, tag_of
from dfs.metadata.kv.versions import EMPTY, Register, decode, encode, merge
from tests.support.plugins.tiers import tiered

KEYSPACE = Keyspace(bytes(8), ACTIVE, b"k/", COUNTER)
STEPS, AMOUNTS, SEEDS = 50, 25, 100  # of a history, a history and a test


@dataclass(frozen=True, eq=False)
class CountedAttempt:
    """An increment at one node. Repeats with a request ID have the same amount."""

    number: int
    amount: int
    named: int  # the expiry that its caller chose
    expires: int
    seen: frozenset


@dataclass(frozen=True)
class ModelledCopy:
    """A register, and what it must stand for."""

    register: Register = EMPTY
    known: frozenset = frozenset()
    deleted: frozenset = frozenset()
    expired: frozenset = frozenset()

    def merged(self, other):
        return ModelledCopy(
            merge(self.register, other.register),
            self.known | other.known,
            self.deleted | other.deleted,
            self.expired | other.expired,
        )

    def live(self):
        return self.known - self.deleted - self.expired

    def settled(self, now):
        over = [each.seen | {each} for each in self.known if each.expires <= now]
        register = datatypes.settle(COUNTER, self.register, now)
        return replace(self, register=register, expired=self.expired.union(*over))

    def expiry_of(self, attempt):
        return min(each.expires for each in self.known if each is attempt or attempt in each.seen)

    def total(self):
        """The first attempt of an increment counts, unless a delete has seen any attempt."""
        first = {each.amount: each for each in sorted(self.known, key=lambda each: -each.number)}
        counting = {each.amount for each in self.live() if first[each.amount] is each}
        return sum(counting - {each.amount for each in self.deleted & self.known})

    def read(self):
        found = readout.of_typed_key(COUNTER, self.register)
        assert found.values == ((b"%d" % self.total(),) if self.live() else ())
        return found


@dataclass
class CountingNode:
    actor: bytes
    skew: int
    copy: ModelledCopy = field(default_factory=ModelledCopy)


class CounterHistory:
    def __init__(self, seed):
        self.random = random = Random(seed)
        self.time, self.hlcs, self.actors = 100, count(1), count()
        self.default = random.choice((NEVER, 12, 40))
        self.ttls = random.choice(([None], [15], [None, None, None, 5, 25, 80, NEVER]))
        self.repeats = random.choice((0.0, 0.3))
        self.skews = random.choice(([0], [-6, 0, 0, 3, 9]))
        self.nodes = [self.new_node() for _ in range(random.randint(2, 4))]
        self.copies = [ModelledCopy()]  # all that have existed, as messages that can arrive late
        self.calls = []  # amount, time to live and tag

    def new_node(self):
        return CountingNode(b"%08d" % next(self.actors), self.random.choice(self.skews))

    def play(self):
        steps = [self.increment] * 5 + [self.receive] * 5 + [self.expire, self.become_lone]
        steps += [self.delete] * self.random.randrange(3)
        for _ in range(STEPS):
            self.time += self.random.choice((0, 0, 1, 2, 9))
            node = self.random.choice(self.nodes)
            self.random.choice(steps)(node, self.time + node.skew)
            assert node.copy.register == EMPTY or decode(encode(node.copy.register))
            node.copy.read()
            self.copies.append(node.copy)
        self.check_convergence()

    def receive(self, node, _now):
        current = [other.copy for other in self.nodes]
        node.copy = node.copy.merged(self.random.choice(self.random.choice((current, self.copies))))

    def expire(self, node, now):
        node.copy = node.copy.settled(now)

    def become_lone(self, node, _now):
        self.nodes[self.nodes.index(node)] = self.new_node()

    def apply(self, node, write, seen=()):
        tick = self.hlcs.__next__
        return datatypes.apply(write, node.copy.register, seen, WriteOrigin(), node.actor, tick)

    def delete(self, node, now):
        self.expire(node, now)
        read = self.random.choice((node.copy, self.random.choice(self.copies)))
        totals, vector = counters.split_context(read.read().context)
        write = KeyspaceWrite(KEYSPACE, DELETE, (), now, totals=totals)
        register = self.apply(node, write, versions.decode_context(vector))
        deleted = node.copy.deleted | read.known | read.deleted
        node.copy = replace(node.copy, register=register, deleted=deleted)

    def next_call(self):
        if (tagged := [c for c in self.calls if c[2]]) and self.random.random() < self.repeats:
            return self.random.choice(tagged[-3:])
        amount = 4 ** len(self.calls)
        tag = tag_of(b"%d" % amount) if self.random.random() < 2 * self.repeats else b""
        self.calls.append((amount, self.random.choice(self.ttls), tag))
        return self.calls[-1]

    def increment(self, node, now):
        if len(self.calls) == AMOUNTS:
            return
        self.expire(node, now)
        before, (amount, ttl, tag) = node.copy, self.next_call()
        given = min(now + (ttl or self.default), NEVER)
        write = KeyspaceWrite(KEYSPACE, INCREMENT, (b"%d" % amount,), now, given)
        register = self.apply(node, write._replace(names_ttl=bool(ttl), request_tag=tag))
        if any(each.amount == amount for each in before.known):
            assert register == before.register
            return
        named, expires = given if ttl else NEVER, CounterState(register).expiry()
        self.check_expiry(before, given, named, expires)
        attempt = CountedAttempt(len(self.copies), amount, named, expires, before.live())
        node.copy = replace(before, register=register, known=before.known | {attempt})

    def check_expiry(self, before, given, named, expires):
        """Only a time to live brings the expiry forward, and nothing postpones it."""
        if not (live := before.live()):
            assert expires == given
            return
        latest = min(named, max(map(before.expiry_of, live)))
        earliest = min(latest, *(each.named for each in live))
        assert earliest <= expires <= latest
        assert expires == earliest or live != before.known

    def check_convergence(self):
        """Neither the order of merges matters, nor which copies have expired before they meet."""
        random = self.random
        now = self.time + max(self.skews) + random.choice((0, 10, 50))
        expected = reduce(ModelledCopy.merged, self.copies).settled(now).read()
        for _ in range(2):
            merged = ModelledCopy()
            for copy in random.sample(self.copies, len(self.copies)):
                early = random.random() < 0.3
                merged = merged.merged(copy.settled(now - random.randrange(30)) if early else copy)
                if random.random() < 0.1:
                    merged = merged.settled(now - random.randrange(30))
                    merged.read()
            assert merged.settled(now).read() == expected


@pytest.mark.parametrize("first", tiered(range(0, 20 * SEEDS, SEEDS), default=1))
def test_a_counter_follows_its_model(first):
    for seed in range(first, first + SEEDS):
        try:
            CounterHistory(seed).play()
        except AssertionError as e:
            raise AssertionError(f"seed {seed}: {e}") from e

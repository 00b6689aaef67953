"""The types of keyspaces on the real merge, against an oracle that knows what each call has seen.

Replicas write with contexts of any age, receive any earlier state of any replica any number of
times, and get calls that another replica has applied already. Increments have request IDs.
"""

from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from itertools import count
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.cluster.keyspaces import (
    ACTIVE,
    ADD,
    COUNTER,
    DELETE,
    INCREMENT,
    LWW,
    OPERATIONS,
    PUT,
    REMOVE,
    SET,
    SIBLINGS,
    Keyspace,
)
from dfs.errors import Busy
from dfs.metadata.kv import versions
from dfs.metadata.kv.keyspaces import counters, datatypes
from dfs.metadata.kv.keyspaces.datatypes import NEVER, KeyspaceWrite
from dfs.metadata.kv.receipts import WriteOrigin, tag_of

REPLICAS = 3
MEMBERS = ((b"a",), (b"b",), (b"a", b"b"), (b"c", b"a", b"c"))


@dataclass(eq=False)
class Call:
    tag: bytes
    write: KeyspaceWrite
    context: State
    stamp: int  # by which last-writer-wins calls are ordered
    expires: int = NEVER  # the earliest expiry of its attempts

    @property
    def operation(self):
        return self.write.operation

    def supersedes(self, other, value):
        """Whether this call removes one of the values of another."""
        names_it = self.operation in (PUT, DELETE) or value in self.write.operands
        return other in self.context.calls and names_it


class State(NamedTuple):
    """A register, and the calls that have reached it."""

    register: tuple = versions.EMPTY
    calls: frozenset = frozenset()


class World:
    def __init__(self, kind):
        self.keyspace = Keyspace(bytes(8), ACTIVE, b"k/", kind)
        self.kind = kind
        self.replicas = [State()] * REPLICAS
        self.history = [State()]
        self.calls = []
        self.hlcs = count(1)
        self.now = 1

    def store(self, at, register, calls):
        if register != versions.EMPTY:
            assert versions.decode(versions.encode(register)) == register
        self.replicas[at] = State(register, self.replicas[at].calls | calls)
        self.history.append(self.replicas[at])

    def earlier(self, age):
        return self.history[-1 - age % len(self.history)]

    def deliver(self, at, age):
        message = self.earlier(age)
        self.store(at, versions.merge(self.replicas[at].register, message.register), message.calls)

    def sweep(self, at, time):
        self.now += time
        self.store(at, datatypes.settle(self.kind, self.replicas[at].register, self.now), set())

    def write(self, at, age, choice, number, ttl):
        names = OPERATIONS[self.kind]
        operation = (names[0], names[0], *names)[choice % (len(names) + 2)]
        operands = {
            PUT: (b"%d" % len(self.calls),),
            INCREMENT: (b"%d" % (number - 3),),
            DELETE: (),
        }.get(operation, MEMBERS[number % len(MEMBERS)])
        context = self.earlier(age)
        if operation == ADD:  # The client's read brings the first coordinator up to date.
            self.deliver(at, age)
        stamp = max(number, 1 + max((call.stamp for call in context.calls), default=0))
        lifetime = NEVER if ttl is None or self.kind == COUNTER else ttl
        write = KeyspaceWrite(self.keyspace, operation, operands, 0, lifetime, number)
        tag = tag_of(b"%d" % len(self.calls))
        if self.kind == COUNTER:
            totals, _ = counters.split_context(counters.context_of(context.register))
            write = write._replace(totals=totals, request_tag=tag * (operation == INCREMENT))
        call = Call(tag, write, context, stamp)
        try:
            self.attempt(at, call, resent=False)
        except Busy:
            assert operation in (INCREMENT, REMOVE)
            assert context.register != self.replicas[at].register
            return
        self.calls.append(call)

    def resend(self, at, age):
        if self.calls:
            with suppress(Busy):
                self.attempt(at, self.calls[-1 - age % len(self.calls)], resent=True)

    def attempt(self, at, call, *, resent):
        expires = min(self.now + call.write.expires, NEVER)
        write = call.write._replace(now=self.now, expires=expires)
        own = datatypes.settle(self.kind, self.replicas[at].register, self.now)
        origin = WriteOrigin(call.tag if call.operation in (PUT, ADD) else b"", resent)
        seen, actor = call.context.register[0], bytes([at + 1]) * 8
        register = datatypes.apply(write, own, seen, origin, actor, self.hlcs.__next__)
        call.expires = min(call.expires, expires)
        self.store(at, register, {call} if call.operation == ADD else {call, *call.context.calls})

    @staticmethod
    def deletes(call, other):
        return call.operation == DELETE and other in call.context.calls

    def expected(self):
        """The results that a read may have after all replicas have met."""
        calls = self.calls
        if self.kind == COUNTER:
            increments = [call for call in calls if call.operation == INCREMENT]
            left = [one for one in increments if not any(self.deletes(c, one) for c in calls)]
            total = {b"%d" % sum(int(call.write.operands[0]) for call in left)}
            return [total] if left else [set(), total]  # A repeat beside the delete leaves a 0.
        if self.kind == LWW:
            newest = max((call.stamp for call in calls), default=0)
            tied = [call for call in calls if call.stamp == newest and call.operation == PUT]
            alive = [set(call.write.operands) for call in tied if call.expires > self.now]
            if len(alive) < len(tied):  # The winner may have expired before it met the others.
                return [set(), *alive]
            return [max(alive, key=sorted, default=set())]
        return [
            {
                value
                for call in calls
                if call.operation in (PUT, ADD) and call.expires > self.now
                for value in call.write.operands
                if not any(other.supersedes(call, value) for other in calls)
            }
        ]


AT, AGE, SMALL = st.integers(0, REPLICAS - 1), st.integers(0, 12), st.integers(0, 9)
WRITE = st.tuples(st.just("write"), AT, AGE, SMALL, SMALL, st.none() | st.integers(1, 6))
STEPS = st.lists(
    st.one_of(
        WRITE,
        st.tuples(st.sampled_from(["deliver", "deliver", "resend"]), AT, AGE),
        st.tuples(st.just("sweep"), AT, st.integers(0, 2)),
    ),
    min_size=8,
    max_size=30,
)


@pytest.mark.parametrize("kind", [SIBLINGS, LWW, COUNTER, SET])
@given(steps=STEPS, random=st.randoms(use_true_random=True))
def test_replicas_converge_on_what_the_calls_imply(kind, steps, random):
    world = World(kind)
    for name, *args in steps:
        getattr(world, name)(*args)
    results = set()
    for messages in (world.replicas, world.history, world.history * 2):
        registers = [state.register for state in random.sample(messages, len(messages))]
        results.add(datatypes.settle(kind, reduce(versions.merge, registers), world.now))
    (settled,) = results
    assert datatypes.settle(kind, settled, world.now) == settled
    assert set(datatypes.contents(kind, settled)[0]) in world.expected()

"""Builders of the messages between journal replicas, and of the records that replicas store.

A ballot is (round, node). `head` is the chain hash of entry `seq`, and `prev` that of the entry
before it.
"""

from collections import namedtuple

from dfs.metadata.journal import messages, records


class Envelope(namedtuple("Envelope", "to sender message")):
    """A message in flight."""

    __slots__ = ()

    @property
    def kind(self):
        return self.message[0]


def prepare(*, ballot, have):
    return (messages.PREPARE, ballot, have)


def accept(*, ballot, seq, prev, payload):
    return (messages.ACCEPT, ballot, seq, prev, payload)


def ack(*, ballot, seq):
    return (messages.ACK, ballot, seq)


def need(*, have):
    return (messages.NEED, have)


def fill(*, base, first, prev, payloads, chosen):
    return (messages.FILL, base, first, prev, payloads, chosen)


def announce(*, seq, head):
    return (messages.ANNOUNCE, seq, head)


def learned(*, seq):
    return (messages.LEARNED, seq)


def confirm(*, ballot, number, seq, head):
    return (messages.CONFIRM, ballot, number, seq, head)


def confirmed(*, ballot, number):
    return (messages.CONFIRMED, ballot, number)


EntryRecord = namedtuple("EntryRecord", "kind seq ballot prev payload chosen")


def promise_record(*, ballot):
    return (records.PROMISED, ballot)


def entry_record(*, seq, ballot, prev, payload, chosen):
    return EntryRecord(records.ENTRY, seq, ballot, prev, payload, chosen)


def base_record(*, seq, head, version, members, genesis, promised):
    return (records.BASE, seq, head, version, members, genesis, promised)

"""The messages between journal replicas, and the effects that a replica asks its node to execute.

Messages (tuples, first field is the kind):

    PREPARE ballot have               NACK ballot promised            ACCEPT ballot seq prev payload
    PROMISE ballot chosen pending     NEED have                       ACK ballot seq
    FILL base first prev payloads chosen    ANNOUNCE seq hash         LEARNED seq
    CONFIRM ballot number seq hash    CONFIRMED ballot number

Effects, in the order they have to happen (tuples, first field is the kind):

    (SEND, to, message)       may leave at once
    (PERSIST, record)         append to the log (`dfs.metadata.journal.records`)
    (REPLY, to, message)      may leave once every record persisted before it is durable; `to` may
                              be this replica itself: its own vote counts only when durable
    (CHOSEN, seq, payload)    the next entry of the journal, in order, once
    (RESET, seq)              everything up to seq came as a snapshot; CHOSEN goes on after it
    (OUTCOME, ticket, result) an operation ended: seq or None, or the `DfsError` to raise
    (ALARM, text, peer)       that peer has chosen other entries; None: it has another genesis
"""

from typing import Final, Literal

from dfs.errors import DfsError
from dfs.metadata.journal.records import Record
from dfs.wire.methods.journal_rpc import PaxosMessage

PREPARE: Final = 1
PROMISE: Final = 2
NACK: Final = 3
ACCEPT: Final = 4
ACK: Final = 5
NEED: Final = 6
FILL: Final = 7
ANNOUNCE: Final = 8
LEARNED: Final = 9
CONFIRM: Final = 10
CONFIRMED: Final = 11

SEND: Final = 0
REPLY: Final = 1
PERSIST: Final = 2
CHOSEN: Final = 3
RESET: Final = 4
OUTCOME: Final = 5
ALARM: Final = 6

Message = PaxosMessage
Ticket = int  # identifies an operation whose caller waits
Effect = (
    tuple[Literal[0], int, Message]  # SEND
    | tuple[Literal[1], int, Message]  # REPLY
    | tuple[Literal[2], Record]  # PERSIST
    | tuple[Literal[3], int, bytes]  # CHOSEN
    | tuple[Literal[4], int]  # RESET
    | tuple[Literal[5], Ticket, int | DfsError | None]  # OUTCOME
    | tuple[Literal[6], str, int | None]  # ALARM
)


class PaxosStep:
    """The time of the current event and its effects so far, shared by all roles of a replica."""

    __slots__ = ("chosen", "now", "out")

    def __init__(self) -> None:
        self.now = 0.0
        self.chosen = 0  # entries that this event has chosen
        self.out: list[Effect] = []

    def end(self) -> list[Effect]:
        """Return the effects, and start a new list."""
        out = self.out
        self.out = []
        self.chosen = 0
        return out

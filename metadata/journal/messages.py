"""What replicas of a journal tell each other, and what a replica has its node do, sans-IO.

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
    (OUTCOME, ticket, result) a verb ended: seq or None, or the `DfsError` to raise
    (ALARM, text, peer)       that peer has chosen other entries; None: it has another genesis
"""

from typing import Any

PREPARE, PROMISE, NACK, ACCEPT, ACK, NEED, FILL, ANNOUNCE, LEARNED, CONFIRM, CONFIRMED = range(
    1, 12
)
SEND, REPLY, PERSIST, CHOSEN, RESET, OUTCOME, ALARM = range(7)

Message = tuple[Any, ...]
Effect = tuple[Any, ...]
Ticket = int  # a verb that somebody waits for


class PaxosStep:
    """The event that a replica reacts to: its time, and the effects so far; all roles share it."""

    __slots__ = ("now", "out")

    def __init__(self) -> None:
        """Nothing happened yet."""
        self.now = 0.0
        self.out: list[Effect] = []

    def end(self) -> list[Effect]:
        """Hand over the effects."""
        out, self.out = self.out, []
        return out

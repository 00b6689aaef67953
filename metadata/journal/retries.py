"""Decides when a journal's leader resends an unanswered request. It does no I/O.

Connections are reliable, so a request is rarely lost. Far more often it waits in the queue of a
busy node, where a copy only adds load. The first pause therefore follows the duration of recent
rounds, and each further pause doubles.

When the load rises suddenly, every journal would resend before it has measured the change. All
journals of a node therefore share a `RetryBudget`.
"""

from dfs.metadata.journal.messages import (
    ACCEPT,
    ACK,
    ANNOUNCE,
    CONFIRM,
    CONFIRMED,
    FILL,
    LEARNED,
    NEED,
    PREPARE,
    PROMISE,
    Message,
)

RESEND = 0.1  # seconds before the first copy is sent, at least
RESEND_MAX = 1.0  # seconds up to which the pause doubles
SLOW_MAX = 5.0  # seconds of a pause when rounds are slow, at most
BURST = 10.0  # copies that may go to one node at once
RATE = 1.0  # copies per second that may go to an unresponsive node
SHARE = 0.1  # further copies for each message that comes from the node

# A member that lacks earlier entries answers an ACCEPT with NEED, and then needs the ACCEPT again.
_REQUEST_OF = {
    PROMISE: PREPARE,
    ACK: ACCEPT,
    NEED: ACCEPT,
    CONFIRMED: CONFIRM,
    FILL: NEED,
    LEARNED: ANNOUNCE,
}
_REQUESTS = frozenset(_REQUEST_OF.values())


class RoundTime:
    """How long the last two rounds of one kind took until a majority had answered.

    The shorter one counts, so that one lost message does not delay the next copy.
    """

    __slots__ = ("_before", "_began", "_last")

    def __init__(self) -> None:
        self._began = self._last = self._before = 0.0

    @property
    def slow(self) -> bool:
        """Whether rounds take so long that the nodes must be busy, or far apart."""
        return min(self._last, self._before) > RESEND

    def pause(self, least: float) -> float:
        """Seconds to wait for an answer before a copy is sent, `least` or more."""
        return max(least, min(3 * min(self._last, self._before), SLOW_MAX))

    def after(self, pause: float) -> float:
        """The pause that follows one of `pause` seconds."""
        return self.pause(min(2 * pause, RESEND_MAX))

    def begin(self, now: float, least: float) -> float:
        """A round begins; returns the seconds until its first copy is due, `least` or more."""
        self._began = now
        return self.pause(least)

    def end(self, now: float) -> None:
        """A majority has answered."""
        self._before, self._last = self._last, now - self._began


class RetryBudget:
    """Limits the copies of unanswered requests that all journals of a node send to another node.

    A copy over the budget is dropped.  To the protocol that is a lost message, which it repeats.
    """

    def __init__(self) -> None:
        # volume -> (node, kind) -> the fields that identify the request, such as ballot and seq
        self._unanswered: dict[bytes, dict[tuple[int, int], tuple[object, ...]]] = {}
        self._tokens: dict[int, float] = {}
        self._filled_at: dict[int, float] = {}

    def admits(self, volume: bytes, to: int, message: Message, now: float) -> bool:
        """Whether a message may be sent; the first of its kind and content always may."""
        if message[0] not in _REQUESTS:
            return True
        sent = self._unanswered.setdefault(volume, {})
        key = (to, message[0])
        request = message[1:3]
        if sent.get(key) != request:
            sent[key] = request
            return True
        earned = RATE * (now - self._filled_at.get(to, now))
        tokens = min(BURST, self._tokens.get(to, BURST) + earned)
        self._tokens[to], self._filled_at[to] = tokens - (tokens >= 1), now
        return tokens >= 1

    def received(self, volume: bytes, sender: int, message: Message) -> None:
        """A message has arrived."""
        self._tokens[sender] = self._tokens.get(sender, BURST) + SHARE
        if sent := self._unanswered.get(volume):
            sent.pop((sender, _REQUEST_OF.get(message[0], 0)), None)

    def forget(self, volume: bytes) -> None:
        """Discard the state of a deleted volume."""
        self._unanswered.pop(volume, None)

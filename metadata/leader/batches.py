"""Batches of requests: what the home's state machine hands out to be proposed or answered."""

from typing import Any

from dfs.metadata.leader.requests import Commit, Request
from dfs.volume.effects import Effect

CommitResults = tuple[bool, ...]
Answer = (
    Any  # Commit: (seq, verdicts); Open: sid; DelegationChange: epoch; else (); or the DfsError
)
Answers = list[tuple[Request, Answer]]


class FormedBatch:
    """Result of forming a batch."""

    __slots__ = ("answers", "confirm", "payload")

    def __init__(self, payload: bytes | None, answers: Answers, confirm: list[Request]) -> None:
        """`payload`: the entry to propose, if there is one; `answers`: final already; `confirm`:
        to be passed to `settle` after a Confirm begun now.
        """
        self.payload = payload
        self.answers = answers
        self.confirm = confirm


class InFlightBatch:
    """A batch that was handed out to be proposed."""

    __slots__ = ("answers", "control", "parts", "payload")

    def __init__(
        self, payload: bytes, answers: Answers, parts: tuple[tuple[Any, ...], ...] | None
    ) -> None:
        """`parts`: body of a DATA entry, else None; `answers` hold once it is chosen."""
        self.payload = payload
        self.answers = answers
        self.parts = parts
        self.control = answers[0][0] if parts is None else None


def accepted_effects(request: Commit, verdicts: CommitResults) -> tuple[Effect, ...]:
    """Effects of the accepted transactions, in order."""
    txns = request.txns
    if len(txns) == 1:
        return txns[0][2] if verdicts[0] else ()
    return tuple(effect for txn, ok in zip(txns, verdicts, strict=True) if ok for effect in txn[2])

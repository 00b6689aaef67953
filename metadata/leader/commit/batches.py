"""The batches of requests that `LeaderCore` forms, and the answers that go with them."""

from dataclasses import dataclass

from dfs.errors import DfsError
from dfs.metadata.leader.commit.requests import Commit, Request
from dfs.volume.effects import DataPart, Effect
from dfs.wire.methods.session_rpc import LastCommit

CommitResults = tuple[bool, ...]
CommitOutcome = tuple[int, CommitResults]  # with the seq of their entry
# The overloads of `LeaderTerm.execute` say which request gets which. None means no answer yet.
Answer = CommitOutcome | LastCommit | tuple[()] | int | DfsError | None
Answers = list[tuple[Request, Answer]]


@dataclass(slots=True, eq=False)
class FormedBatch:
    """The result of `LeaderCore.form_batch`.

    `payload` is the journal entry to propose, if any. `answers` are already final. The requests in
    `confirm` go to `LeaderCore.answer_confirmed` after a new confirmation of leadership.
    """

    payload: bytes | None
    answers: Answers
    confirm: list[Request]


class InFlightBatch:
    """A batch that has been proposed and is not yet chosen."""

    __slots__ = ("answers", "control", "parts", "payload")

    def __init__(
        self, payload: bytes, answers: Answers, parts: tuple[DataPart, ...] | None
    ) -> None:
        """`parts` is the body of a DATA entry, or None. `answers` are valid once it is chosen.

        Commits have None there, because their outcome consists of the entry's seq and their part.
        """
        self.payload = payload
        self.answers = answers
        self.parts = parts
        self.control: Request | None = None  # the request behind an entry that is not DATA
        if parts is None:
            self.control, _ = answers[0]


def accepted_effects(request: Commit, results: CommitResults) -> tuple[Effect, ...]:
    """Effects of the accepted transactions, in order."""
    txns = request.txns
    if len(txns) == 1:
        _, _, effects = txns[0]
        return effects if results[0] else ()
    return tuple(
        effect
        for (_, _, effects), accepted in zip(txns, results, strict=True)
        if accepted
        for effect in effects
    )

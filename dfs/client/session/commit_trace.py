"""What became of a transaction whose answer never came, for who must not repeat it blindly."""

from collections.abc import Callable

from dfs.client.session.recovery import LastCommit


class CommitTrace:
    """How a transaction went to the home last, and its verdict once there is one."""

    __slots__ = ("_index", "_no", "_note", "committed", "nonce")

    def __init__(self, note: Callable[[int, int], None] = lambda _no, _index: None) -> None:
        """Not sent yet; `note` is told in which request it goes, and where in that.

        No request, if it did not take effect.
        """
        self._note = note
        self.nonce = b""  # of the session that sent it
        self._no = 0  # of its request
        self._index = 0  # in that
        self.committed: bool | None = None

    @property
    def in_doubt(self) -> bool:
        """Whether it may have taken effect without our knowledge."""
        return self._no > 0 and self.committed is None

    def note_sending(self, nonce: bytes, no: int, index: int) -> None:
        """It is about to be sent."""
        self.nonce, self._no, self._index, self.committed = nonce, no, index, None
        self._note(no, index)

    def note_result(self, verdict: bool) -> None:
        """The home has judged it."""
        self.committed = verdict
        if not verdict:
            self._note(0, 0)

    def result_from(self, outcome: LastCommit) -> bool | None:
        """Whether it took effect, by the last request of its session, which is over.

        None: nobody knows.
        """
        if not outcome or outcome[0] > self._no:
            return None
        no, _, verdicts = outcome
        return no == self._no and bool(verdicts[self._index])


def was_committed(outcome: LastCommit, no: int, index: int) -> bool:
    """Whether part `index` of request `no` took effect, by the last request of its session.

    For who forgets what was refused before the next request leaves.
    """
    return bool(outcome) and (outcome[0] > no or (outcome[0] == no and bool(outcome[2][index])))

"""Finding out whether a transaction took effect, for callers that must not repeat it blindly."""

from collections.abc import Callable

from dfs.client.session.recovery import LastCommit
from dfs.wire.methods import session_rpc


class CommitTrace:
    """Records in which request a transaction was last sent, and its result once that is known."""

    __slots__ = ("_index", "_note", "_number", "committed", "nonce")

    def __init__(self, note: Callable[[int, int], None] | None = None) -> None:
        """`note(request number, index)` is called before each send, and with zeros on a refusal."""
        self._note = note
        self.nonce = b""  # of the session that sent it
        self._number = 0  # of the commit request
        self._index = 0  # of the transaction within the request
        self.committed: bool | None = None

    @property
    def in_doubt(self) -> bool:
        """Whether the transaction was sent and its outcome is unknown."""
        return self._number > 0 and self.committed is None

    @property
    def position(self) -> tuple[int, int]:
        """The number of the request, and the index of the transaction in it."""
        return self._number, self._index

    def note_sending(self, nonce: bytes, number: int, index: int) -> None:
        """Record that the transaction is about to be sent."""
        self.nonce = nonce
        self._number = number
        self._index = index
        self.committed = None
        if self._note is not None:
            self._note(number, index)

    def note_result(self, committed: bool) -> None:
        """Record the leader's decision."""
        self.committed = committed
        if not committed and self._note is not None:
            self._note(0, 0)

    def result_from(self, last: LastCommit) -> bool | None:
        """Derive the result from the last commit of the ended session; None if it is unknown."""
        if not last or last.no > self._number:
            return None
        return last.no == self._number and bool(last.verdicts[self._index])


def was_committed(last: LastCommit, number: int, index: int) -> bool:
    """Whether a transaction took effect, given the last commit of its session.

    The caller must have dropped refused transactions before the session sent its next request.
    """
    if not last:
        return False
    last = session_rpc.LastCommit(*last)  # COMPAT(0.5): a caller may pass a plain tuple.
    return last.no > number or (last.no == number and bool(last.verdicts[index]))

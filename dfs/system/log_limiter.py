"""A rate limit for log lines, so that a remote peer cannot fill a node's disk by causing them."""

import logging

LINES = 100  # of one message in a minute
MINUTE = 60.0  # seconds
UNLIMITED = {"unlimited": True}  # the `extra` of a line that is the only record of something


class LogLimiter(logging.Filter):
    """A filter that passes each message template `LINES` times a minute, and notes the cut-off."""

    def __init__(self) -> None:
        super().__init__()
        self._since = 0.0
        self._counts: dict[tuple[str, str], int] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether to write the record."""
        if getattr(record, "unlimited", False):
            return True
        if not 0 <= record.created - self._since < MINUTE:
            self._since = record.created
            self._counts.clear()
        message = record.name, str(record.msg)
        count = self._counts[message] = self._counts.get(message, 0) + 1
        if count == LINES:
            record.msg = f"{record.msg} (similar messages are suppressed for up to a minute)"
        return count <= LINES

"""A limit for log lines that others can cause at will.

Whoever reaches a port can have a line written for each of his connections, and so fill the disk
that a node needs.
"""

import logging

LINES = 100  # of one message in a minute
MINUTE = 60.0  # seconds


class LogLimiter(logging.Filter):
    """Lets each message pass `LINES` times a minute, whatever its arguments.

    The last one says that more are left out.
    """

    def __init__(self) -> None:
        """Nothing was logged yet."""
        super().__init__()
        self._since = 0.0
        self._counts: dict[tuple[str, str], int] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether to write the record."""
        if not 0 <= record.created - self._since < MINUTE:
            self._since = record.created
            self._counts.clear()
        message = record.name, str(record.msg)
        count = self._counts[message] = self._counts.get(message, 0) + 1
        if count == LINES:
            record.msg = f"{record.msg} (similar messages are suppressed for up to a minute)"
        return count <= LINES

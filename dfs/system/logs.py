"""Logging setup for long-running processes. Timestamps are UTC, so machines can be compared."""

import logging
import time

from dfs.system.log_limiter import LogLimiter


def start_logging(level: str, path: str | None = None) -> None:
    """Log to a file, or to stderr."""
    handler = logging.FileHandler(path) if path else logging.StreamHandler()
    formatter = logging.Formatter(
        "%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s", "%Y-%m-%dT%H:%M:%S"
    )
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    handler.addFilter(LogLimiter())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)

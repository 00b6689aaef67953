"""The RPC `node.logging` of both daemons."""

import logging
import os
from typing import Any

from dfs.base.clock import SystemClock
from dfs.env import Reply, RequestContext
from dfs.errors import ConfigError, InvalidArgument
from dfs.system.log_level import MAX_SECONDS, change_log_level

log = logging.getLogger(__name__)


def set_log_level(ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
    """Change the level of this process and its children."""
    level, seconds = args
    if seconds > MAX_SECONDS:
        raise InvalidArgument(f"a log level lasts at most {MAX_SECONDS:g} s, not {seconds:g} s")
    log.info("%s sets the log level %s for %g s", ctx.peer, level, seconds)
    if not change_log_level(os.getpid(), level, SystemClock().time_ns() / 1e9 + seconds):
        raise ConfigError("the daemon cannot read /proc/self/fd: set `log-level` and restart it")
    return (), b""

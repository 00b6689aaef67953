"""The RPC `node.logging` of both daemons."""

import logging
import os

from dfs.base.clock import SystemClock
from dfs.env import Answer, RequestContext
from dfs.errors import ConfigError, InvalidArgument
from dfs.system.log_level import MAX_SECONDS, change_log_level
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)


def set_log_level(ctx: RequestContext, args: WireTuple, _data: memoryview) -> Answer[tuple[()]]:
    """Change the level of this process and its children."""
    request = node_rpc.LOGGING.request.decode(args)
    level = request.level
    seconds = request.seconds
    if seconds > MAX_SECONDS:
        raise InvalidArgument(f"a log level lasts at most {MAX_SECONDS:g} s, not {seconds:g} s")
    log.info("%s sets the log level %s for %g s", ctx.peer, level, seconds)
    if not change_log_level(os.getpid(), level, SystemClock().time_ns() / 1e9 + seconds):
        raise ConfigError("the daemon cannot read /proc/self/fd: set `log-level` and restart it")
    return (), b""

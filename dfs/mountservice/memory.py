"""The service's part in the memory budget of its mounts; `dfs.fuse.memory` enforces the budget."""

import logging
import os
from pathlib import Path

from dfs.base.formatting import human_size
from dfs.mounts.memory_ledger import VARIABLE, MemoryLedger, max_volumes
from dfs.mountservice.messages import CapacityBody
from dfs.mountservice.server import Routes

log = logging.getLogger(__name__)


def ledger_path(secrets: Path) -> Path:
    """Return the ledger's place: beside the secrets directory on its tmpfs, or else inside it."""
    return (secrets.parent if os.access(secrets.parent, os.W_OK) else secrets) / (
        f"{secrets.name}.memory"
    )


def budget_variables(secrets: Path) -> dict[str, str]:
    """Return the environment variables that make a mount process share the budget."""
    return {VARIABLE: str(ledger_path(secrets))}


def start_budget(secrets: Path, limit: int | None) -> Routes:
    """Set the limit of running and future mounts, and return the request that reports it.

    Raises `ConfigError`.
    """
    ledger = MemoryLedger(ledger_path(secrets))
    ledger.set_limit(limit)
    log.info("the mounts share %s of memory", human_size(ledger.limit()))

    async def capacity(_: object) -> CapacityBody:
        memory = ledger.limit()
        return {"memory": memory, "max_volumes": max_volumes(memory)}

    return {("GET", "/capacity"): capacity}

"""The history that `dfs volume info` shows."""

from collections.abc import Iterator
from typing import NotRequired, TypedDict

from dfs.base.formatting import count, human_size, local_time
from dfs.cli.volumes.volumelist import VolumeEntryJson
from dfs.client.connect import Cluster
from dfs.client.volumes.history_summary import HistorySummary, find_summary
from dfs.volume import retention
from dfs.volume.history_budget import AUTO, BUDGET, NONE


class HistoryUsageJson(TypedDict):
    """The JSON form of a `HistorySummary`."""

    points: int
    chunk_bytes: int
    metadata_bytes: int
    budget: int | None
    auto_budget: int
    oldest: int | None
    complete_since: int | None


class VolumeHistoryJson(TypedDict):
    """The usage of a volume's history. If that is None, `history_error` says why."""

    history_usage: HistoryUsageJson | None
    history_error: NotRequired[str]


class EntryWithHistoryJson(VolumeEntryJson, VolumeHistoryJson):
    """The settings and the usage of a volume's history."""


async def read_history(cluster: Cluster, volume_id: bytes) -> VolumeHistoryJson:
    """Return what the last GC cycle has counted for a volume's history."""
    summary = await find_summary(cluster, volume_id)
    if isinstance(summary, str):
        return {"history_usage": None, "history_error": summary}
    return {
        "history_usage": {
            "points": summary.points,
            "chunk_bytes": summary.chunk_bytes,
            "metadata_bytes": summary.metadata_bytes,
            "budget": summary.budget,
            "auto_budget": summary.auto_budget,
            "oldest": summary.oldest,
            "complete_since": summary.complete_since,
        }
    }


def history_lines(found: EntryWithHistoryJson) -> Iterator[str]:
    """Yield the text for a volume's `params` and the result of `read_history`."""
    params = found["params"]
    usage = found["history_usage"]
    summary = None if usage is None else HistorySummary(**usage)
    policy = params.get(retention.PARAMETER, retention.DEFAULT)
    yield f"  history     {policy or 'visible to operators only'}"
    if minimum := params.get(retention.MINIMUM):
        yield f"  minimum     {minimum}"
    if policy:  # The setting may be newer than the last GC cycle.
        yield f"  budget      {_budget(params.get(BUDGET, NONE), summary)}"
    elif summary:
        yield f"  budget      {_budget(summary.budget or NONE, summary)}"
    if summary is None:
        yield f"  retained    unknown: {found['history_error']}"
        return
    chunks = human_size(summary.chunk_bytes)
    metadata = human_size(summary.metadata_bytes)
    yield f"  retained    {chunks} of chunks and {metadata} of metadata, for history alone"
    yield f"  reach       {_reach(summary)}"


def _budget(setting: str | int, summary: HistorySummary | None) -> str:
    if setting == AUTO and summary:
        return f"{AUTO}, now {human_size(summary.auto_budget)}"
    return human_size(setting) if isinstance(setting, int) else setting


def _reach(summary: HistorySummary) -> str:
    text = count(summary.points, "restore point")
    if summary.oldest:
        text += f", back to {local_time(summary.oldest)}"
    if summary.complete_since:
        text += f"; the policy is met only since {local_time(summary.complete_since)}"
    return text

"""The data key of an encrypted volume in the handoff log, which exists only in memory.

The next process cannot rely on the user's secret: the volume may have been rekeyed, the key file
may be gone, and the key command may prompt a person.
"""

from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.record_kinds import RecordKind


class LoggedKey:
    """A `dfs.client.encryption.KeyCache` that outlives the mount process."""

    def __init__(self, handoff: HandoffLog) -> None:
        self._handoff = handoff

    def get(self, volume_id: bytes) -> bytes | None:
        """The key, unless it belongs to a deleted volume of the same name."""
        record = self._handoff.first(RecordKind.DATA_KEY) or b""
        return record[len(volume_id) :] if record.startswith(volume_id) else None

    def put(self, volume_id: bytes, key: bytes) -> None:
        """Keep the key for the next process."""
        self._handoff.put(RecordKind.DATA_KEY, 0, volume_id, key)

"""The data key of an encrypted volume, on the slate of a mount that survives its process.

The next process cannot rely on the user's secret: the volume may have been rekeyed, the key file
may be gone, and the key command may prompt a person.  The slate is memory, like the process's own.
"""

from dfs.fuse.survive.handoff_log import HandoffLog

KEY = 60  # kind of the record: the volume's ID, then its key


class LoggedKey:
    """A `dfs.client.encryption.KeyCache`."""

    def __init__(self, slate: HandoffLog) -> None:
        """With the key that an earlier process has left, if any."""
        self._slate = slate

    def get(self, volume_id: bytes) -> bytes | None:
        """The key, unless it belongs to a deleted volume of the same name."""
        for _, record in self._slate.records(KEY):
            if record.startswith(volume_id):
                return record[len(volume_id) :]
        return None

    def put(self, volume_id: bytes, key: bytes) -> None:
        """Keep the key for the next process."""
        self._slate.put(KEY, 0, volume_id, key)

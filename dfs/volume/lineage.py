"""The registry parameter that says which volumes of lost clusters a restored volume replaces."""

from typing import Final, NamedTuple

from dfs.volume.records.params import VolumeParams

RESTORED: Final = "dfs.restored"


class VolumeLineage(NamedTuple):
    """The earlier IDs of a volume, oldest first, and the time (ns) of its first creation."""

    former_ids: tuple[bytes, ...]
    created: int

    @classmethod
    def of(cls, name: str, params: VolumeParams) -> VolumeLineage:
        """Read the parameter. It names its volume, because clones of older releases inherit it."""
        found = params.get(RESTORED)
        if isinstance(found, dict) and found.get("name") == name and "ids" in found:
            return cls(tuple(found["ids"]), found["created"])
        return cls((), params.get("created", 0))

    def after_restore(self, name: str, old_id: bytes) -> dict[str, object]:
        """Return the parameter for the volume that replaces this one, whose ID is `old_id`."""
        ids = (*self.former_ids, old_id)
        return {RESTORED: {"name": name, "ids": ids, "created": self.created}}

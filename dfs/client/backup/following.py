"""The rules by which a received volume applies the increments and settings of its source.

A stream's tree holds the settings of its own time, so the source's current settings travel
separately in the header (`SourceSettings`). The copy's registry entry records what has arrived
(`ReceiveRecord`). These rules therefore hold in any order of retries:

- A setting follows the source unless it was changed on the copy.
- A stream that was written before one that has already arrived changes no setting.
- An increment moves the copy once, and never back to an earlier state of the source.
"""

from typing import Final, NamedTuple

from dfs.client.backup.format import StreamHead, check_items
from dfs.client.registry import RECEIVED
from dfs.client.volumes.settings import CurrentSettings, VolumeSettings
from dfs.errors import DfsError, InvalidArgument
from dfs.volume.records.params import VolumeParams

SETTINGS_KEY: Final = "settings"  # the key in `StreamHead.params`; receivers of 0.2 ignore it


class SourceSettings(NamedTuple):
    """The settings that the volume with the id `source` had at entry `seq` of its journal."""

    settings: VolumeSettings
    source: bytes
    seq: int

    @classmethod
    def of(cls, head: StreamHead) -> SourceSettings | None:
        """Return the settings in a stream's header, if it has any. Raises `InvalidArgument`."""
        if SETTINGS_KEY not in head.params:
            return None
        try:
            found = head.params[SETTINGS_KEY]
            offer = cls(VolumeSettings().changed(found), found["source"], found["seq"])
            offer.check()
        except (DfsError, TypeError, LookupError) as e:
            raise InvalidArgument(f"the stream has invalid settings for the volume: {e}") from e
        return offer

    def check(self) -> None:
        """Raise `InvalidArgument` unless a leader would accept these settings."""
        types = [type(value) for value in (*self.settings, self.source, self.seq)]
        if types != [int, int, int, bytes, bytes, bytes, int]:
            raise InvalidArgument("a value has the wrong type")
        if edits := self.settings.edits(VolumeSettings()):
            check_items(tuple(edits), b"")


def settings_params(present: CurrentSettings, source: bytes) -> dict[str, object]:
    """What a sender adds to `StreamHead.params`."""
    settings = present.settings.in_params({"source": source, "seq": present.seq})
    if quotas := present.settings.directory_quotas:
        settings["directory_quotas"] = quotas
    return {SETTINGS_KEY: settings}


class ReceiveRecord(NamedTuple):
    """What a volume has received.  It is stored in the registry parameter `RECEIVED`."""

    # The newest state that has arrived:
    snapshot: str = ""
    root: bytes = b""
    time: int = 0
    # The newest source settings:
    source: bytes = b""
    seq: int = 0
    # Settings that came from the source, the newest last.  There are several while it is not
    # certain that the volume has taken the newest.
    sent: tuple[VolumeSettings, ...] = ()

    @classmethod
    def of(cls, params: VolumeParams) -> ReceiveRecord:
        """The record of a volume; empty if it has received nothing, or only from 0.2."""
        found = params.get(RECEIVED, {})
        record = cls(**{name: found[name] for name in cls._fields if name in found})
        return record._replace(sent=tuple(map(VolumeSettings().changed, found.get("sent", ()))))

    def as_params(self) -> dict[str, object]:
        """The registry parameters that store the record."""
        return {RECEIVED: {**self._asdict(), "sent": tuple(map(VolumeSettings._asdict, self.sent))}}

    def is_ahead_of(self, head: StreamHead) -> bool:
        """Whether a later state of the source has arrived, and the stream does not start there."""
        starts_there = head.base == self.root and head.base_snapshot in ("", self.snapshot)
        return head.time < self.time and not starts_there

    def with_state(self, head: StreamHead, snapshot: str) -> ReceiveRecord:
        """The record after the state of a stream has arrived under the name `snapshot`."""
        return self._replace(snapshot=snapshot, root=head.root, time=head.time)

    def with_source_settings(
        self, offer: SourceSettings | None, base: VolumeSettings, new: VolumeSettings
    ) -> ReceiveRecord:
        """The record after a stream has arrived whose trees hold the settings `base` and `new`."""
        sent = self.sent or (base,)
        if offer is None:  # an older sender: only a change between the two trees is news
            return self._replace(sent=_added(sent, _merged(sent[-1], (base,), new)))
        if offer.source == self.source and offer.seq < self.seq:
            return self
        return self._replace(source=offer.source, seq=offer.seq, sent=_added(sent, offer.settings))

    def follow(self, present: VolumeSettings) -> VolumeSettings:
        """Return the new settings of a copy whose current settings are `present`."""
        return _merged(present, self.sent, self.sent[-1]) if self.sent else present

    def applied(self) -> ReceiveRecord:
        """The record after the volume has taken the newest settings."""
        return self._replace(sent=self.sent[-1:])


def _added(sent: tuple[VolumeSettings, ...], newest: VolumeSettings) -> tuple[VolumeSettings, ...]:
    return (*(settings for settings in sent if settings != newest), newest)


def _merged(
    present: VolumeSettings, inherited: tuple[VolumeSettings, ...], new: VolumeSettings
) -> VolumeSettings:
    """`present`, with the value of `new` for each setting that has an inherited value."""
    return present.changed(
        {
            name: value
            for name, value in new._asdict().items()
            if any(getattr(present, name) == getattr(old, name) for old in inherited)
        }
    )

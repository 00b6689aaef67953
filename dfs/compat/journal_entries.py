"""COMPAT(0.4): the functions that read a journal entry without its type."""

from dfs.base.ids import SessionId
from dfs.volume.effects import Effect
from dfs.volume.entries import JournalEntry
from dfs.volume.records.entry_types import (
    CheckpointEntry,
    CloseReason,
    FlushEntry,
    MarkEntry,
    SurveyEntry,
    closed_by,
    effects_in,
    typed_entry,
)

FLUSH_BODY = ((), CloseReason.FLUSH.value)
SURVEY_BODY = ((), CloseReason.SURVEY.value)
SUCCEEDED = CloseReason.SUCCESSION.value
EVICTED = CloseReason.EVICTION.value


def of_entry(entry: JournalEntry) -> tuple[Effect, ...]:
    """All effects of an entry, in order."""
    return effects_in(typed_entry(entry))


def marked(entry: JournalEntry) -> int:
    """The GC cycle in a MARK; negative for any other entry."""
    typed = typed_entry(entry)
    return typed.cycle if isinstance(typed, MarkEntry) else -1


def flushes(entry: JournalEntry) -> bool:
    """Whether the entry asks sessions to commit their buffered changes."""
    return isinstance(typed_entry(entry), FlushEntry)


def surveys(entry: JournalEntry) -> bool:
    """Whether the entry asks sessions to describe their locks."""
    return isinstance(typed_entry(entry), SurveyEntry)


def rolls_back(entry: JournalEntry, seq: int) -> bool:
    """Whether entry `seq` replaces the volume's state by an older one."""
    typed = typed_entry(entry)
    return isinstance(typed, CheckpointEntry) and typed.rolls_back(seq)


def closed(entry: JournalEntry) -> tuple[SessionId, ...]:
    """The sessions that end with this entry."""
    return closed_by(typed_entry(entry))

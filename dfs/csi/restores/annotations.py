"""The annotations with which a new claim names the source of its data."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC

from dfs.client.history import timespec
from dfs.errors import InvalidArgument

PREFIX = "csi.dfs/restore"
CLAIM, TIME, BACKUP = f"{PREFIX}-claim", f"{PREFIX}-time", f"{PREFIX}-backup"
LATEST, NO_BACKUP = "latest", "none"  # values of `BACKUP`, beside names and times
USE_OLDER = f"set {BACKUP} to the name or the time of an older backup"
_MAX_LENGTH = 253
_CLAIM_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*")


@dataclass(frozen=True, slots=True)
class RestoreAnnotations:
    """The value of each annotation, or "" if the claim lacks it."""

    claim: str = ""  # in the namespace of the new claim; "" is the new claim's own name
    time: str = ""
    backup: str = ""

    @classmethod
    def parse(cls, annotations: Mapping[str, str]) -> RestoreAnnotations:
        """Raises `InvalidArgument`, also for a misspelled name, so that no volume stays empty."""
        given = {key: text.strip() for key, text in annotations.items() if key.startswith(PREFIX)}
        for key, text in given.items():
            if key not in (CLAIM, TIME, BACKUP):
                raise InvalidArgument(
                    f"the annotation {key} is unknown: use {CLAIM}, {TIME} or {BACKUP}"
                )
            if not 0 < len(text) <= _MAX_LENGTH:
                raise InvalidArgument(f"the annotation {key} needs 1 to {_MAX_LENGTH} characters")
        found = cls(given.get(CLAIM, ""), given.get(TIME, ""), given.get(BACKUP, ""))
        found._check()
        return found

    def _check(self) -> None:
        if self.claim and not _CLAIM_NAME.fullmatch(self.claim):
            raise InvalidArgument(
                f"the annotation {CLAIM} is {self.claim!r}: give only the name of a claim, which"
                " must be of the same namespace"
            )
        if self.time and self.names_backup:
            raise InvalidArgument(f"the claim has both {TIME} and {BACKUP}: remove one")
        if self.claim and not self.names_source:
            raise InvalidArgument(
                f"the annotation {CLAIM} needs a state: add {TIME} or {BACKUP}, or use a"
                " dataSource for the current state"
            )

    @property
    def names_backup(self) -> bool:
        """Whether the claim asks for a backup."""
        return self.backup not in ("", NO_BACKUP)

    @property
    def names_source(self) -> bool:
        """Whether the claim asks for a backup or a past time."""
        return self.names_backup or bool(self.time)

    def source_claim(self, own: str) -> str:
        """Return NAMESPACE/NAME of the source of the claim `own`."""
        namespace, _, name = own.partition("/")
        return f"{namespace}/{self.claim or name}"

    def as_record(self) -> dict[str, str]:
        """Return the form that a volume's record keeps."""
        values = {"claim": self.claim, "time": self.time, "backup": self.backup}
        return {name: text for name, text in values.items() if text}


def moment_of(text: str, claim_created: int) -> int | None:
    """Return the time that an annotation means, in ns, or None if it is no time.

    A relative time counts from the claim's creation, so that all attempts select the same state.
    """
    return timespec.parse(text, claim_created, UTC)

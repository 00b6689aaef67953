"""The result of restoring a whole cluster."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class ClusterRestoreReport:
    """What this restore and its earlier attempts have achieved."""

    volumes: list[str] = field(default_factory=list)
    users: list[str] = field(default_factory=list)
    access_keys: list[str] = field(default_factory=list)
    policies: list[str] = field(default_factory=list)
    keys_written: int = 0  # to the KV store, by this attempt
    warnings: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)  # each names something that is not restored

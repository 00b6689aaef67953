"""The fields of `dfs health --json`. Times are in ns; `dfs.monitor.report` explains the rest."""

from typing import TypedDict


class AdviceJson(TypedDict):
    """The JSON form of an `Advice`."""

    action: str
    subject: str
    argv: tuple[str, ...]
    host: str
    when: str


class CheckJson(TypedDict):
    """The JSON form of a `Check`."""

    code: str
    severity: str
    summary: str
    details: dict[str, str]
    remedy: str
    since: float | None
    muted_until: float | None
    commands: tuple[AdviceJson, ...]
    subjects: list[str]


class VolumeHealthJson(TypedDict):
    """The JSON form of a `VolumeHealth`."""

    name: str
    state: str
    readable: bool | None
    writable: bool | None
    reasons: tuple[str, ...]
    damaged_snapshots: tuple[str, ...]
    damaged_history: int


class MovementJson(TypedDict):
    """The JSON form of a `DataMovement`."""

    title: str
    done: int
    total: int
    unit: str
    eta: float | None  # seconds


class MuteJson(TypedDict):
    """A mute of a check."""

    code: str
    subject: str | None  # None for all subjects
    until: int


class HealthJson(TypedDict):
    """The whole report."""

    verdict: str
    checks: list[CheckJson]
    volumes: list[VolumeHealthJson]
    movements: list[MovementJson]
    mutes: list[MuteJson]

"""The JSON messages of the mount service and of its Docker plugin.

A handler takes its request as `object` and validates it, because any program may have sent it.
`dfs.mountservice.mount.MountRequest` declares the request of `/attach`.
"""

from collections.abc import Sequence
from typing import NotRequired, TypedDict


class TargetBody(TypedDict):
    """The request of `/reattach` and `/detach`."""

    target: str
    wait: float


class RegroupBody(TargetBody):
    """The request of `/regroup`."""

    group: int | None


class AttachCopyBody(RegroupBody):
    """The request of `/attach-copy`."""

    source: str


class RenewBody(TypedDict):
    """The request of `/renew`, with the secrets as Latin-1 text."""

    target: str
    credential: str
    key: str


class MountStatusBody(TypedDict):
    """One item of the reply to `/mounts`; see `MountStatus`. Older services send fewer fields."""

    volume: str
    target: str
    options: Sequence[str]
    problem: str
    since: float
    fenced: NotRequired[bool]
    fences: NotRequired[dict[str, str]]
    broken: NotRequired[dict[str, str]]
    block: NotRequired[str]
    healthy: bool


class CapacityBody(TypedDict):
    """The reply to `/capacity`: the memory limit in bytes, and the mounts that fit into it."""

    memory: int
    max_volumes: int


class FailureBody(TypedDict):
    """The reply to a failed request; see `dfs.errors.to_wire`."""

    error: str
    code: int
    details: list[str | int | float | None]


class DockerRequest(TypedDict):
    """A request of the engine about one volume."""

    Name: str
    Opts: NotRequired[dict[str, str] | None]
    ID: NotRequired[str]


class DockerVolumeStatus(TypedDict):
    """The details that `docker volume inspect` shows."""

    volume: str
    mode: str
    containers: int
    problem: NotRequired[str]


class DockerVolumeDescription(TypedDict):
    """A volume in the replies to Get and List."""

    Name: str
    Mountpoint: str
    CreatedAt: str
    Status: DockerVolumeStatus


class DockerCapabilities(TypedDict):
    """The properties of the plugin."""

    Scope: str


class DockerReply(TypedDict, total=False):
    """A reply to the engine, which has at most one field beside `Err`."""

    Err: str
    Implements: list[str]
    Capabilities: DockerCapabilities
    Mountpoint: str
    Volume: DockerVolumeDescription
    Volumes: list[DockerVolumeDescription]

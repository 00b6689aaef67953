"""The methods of geo-replication."""

from typing import Annotated, NamedTuple

from dfs.wire.arguments import OPTIONS, many
from dfs.wire.fields import ID, Id, Integer
from dfs.wire.geo_report import EncodedGeoReport
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import NODE, OPERATOR, PROGRAM, Method, Permission


class GeoReportRequest(NamedTuple):
    reports: Annotated[dict[bytes, EncodedGeoReport], OPTIONS]
    ahead: Integer
    held_back: Annotated[tuple[bytes, ...], many("volume IDs", ID)] | None = None


class GeoReportReply(NamedTuple):
    elapsed_ns: int
    upgraded: bool | None = None


REPORT = Method(
    "geo.report",
    GeoReportRequest,
    GeoReportReply,
    senders=NODE,
    repeatable=True,
    about="The node's worker process publishes {volume ID: report}; see `dfs.wire.geo_report`. The"
    " reply is the node's clock, and `ahead` is by how much the last reply was ahead of the"
    " worker's. Once the node has replied that its cluster is `upgraded` to format 6, the worker"
    " sends the list for `geo.held`.",
)


class GeoHeldReply(NamedTuple):
    volumes: tuple[bytes, ...]


HELD = Method(
    "geo.held",
    NO_FIELDS,
    GeoHeldReply,
    senders=NODE,
    repeatable=True,
    about="Lists the volumes with a mirror or site that is not known to accept format 6. Errors:"
    " NotFound (no worker process has sent this node the list).",
)


class GeoStatusRequest(NamedTuple):
    volume: Id


class GeoStatusReply(NamedTuple):
    report: EncodedGeoReport
    elapsed_ns: int


STATUS = Method(
    "geo.status",
    GeoStatusRequest,
    GeoStatusReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Returns a volume's report, and the current reading of the clock that its times refer"
    " to. Errors: NotFound (this node does not replicate the volume).",
)


WAKE = Method(
    "geo.wake",
    NO_FIELDS,
    NO_FIELDS,
    senders=OPERATOR,
    repeatable=True,
    about="Makes the node check now whether it must start the worker process.",
)

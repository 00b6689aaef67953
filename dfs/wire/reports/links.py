"""The field `links` of `node.status`, which `dfs.daemon.links.history` measures.

An *age* is the number of seconds from the end of a measured interval until the report.
"""

from typing import NamedTuple, TypedDict


class TrafficSample(NamedTuple):
    """The bytes per second of one interval."""

    age: float
    received: float  # on the busiest interface
    sent: float
    from_clients: float = 0.0  # on the daemons' connections with addresses that are not in the map
    to_clients: float = 0.0
    fastest: float = 0.0  # of any connection to another machine's node, while it had bulk data


class PacketLosses(TypedDict):
    """The packets of one kind. The counts of busy intervals are scaled down."""

    sent: float
    lost: float
    ages: tuple[float, ...]  # of the intervals with a loss


class PathReport(TypedDict):
    """What has happened to the packets for one other machine."""

    small: PacketLosses  # of connections with small messages
    unqueued: PacketLosses  # of bulk data whose round trips were too short for a full queue
    waits: tuple[tuple[float, float], ...]  # age, share of the time in which slow data was queued
    outages: tuple[float, ...]  # the ages of their starts


class LinkReport(TypedDict):
    """The network of one machine or container. It is empty on all but one of its daemons."""

    traffic: tuple[tuple[float, ...], ...]  # the fields of each `TrafficSample`
    paths: dict[str, PathReport]  # by the host in the addresses of the other machine

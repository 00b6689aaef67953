"""The field `links` of `node.status`, which `dfs.daemon.links.history` measures.

An *age* is the number of seconds from the end of a measured interval until the report.
"""

from typing import TypedDict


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
    """The network of one machine. It is empty on all but one of the machine's daemons."""

    traffic: tuple[tuple[float, float, float], ...]  # age, bytes per second received, and sent
    paths: dict[str, PathReport]  # by the host in the addresses of the other machine

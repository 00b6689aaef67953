"""COMPAT(0.3): segments whose files stay open."""

from dfs.chunkserver.store.ledger import SegmentLedger
from dfs.chunkserver.store.open_segments import OpenSegment
from dfs.chunkserver.store.records import SEGMENT_HEADER
from dfs.chunkserver.store.recovery import StoreRecovery, recover_in_steps
from dfs.chunkserver.store.segmentfiles import create_segment_file
from dfs.env import Disk


def recover(disk: Disk, ledger: SegmentLedger) -> StoreRecovery:
    """Rebuild the ledger from the files; blocking. Raises `StoreFailed` when the disk fails."""
    found = StoreRecovery()
    for _progress in recover_in_steps(disk, ledger, found):
        pass
    return found


def create_segment(disk: Disk, number: int, nonce: bytes) -> OpenSegment:
    """Make a durable, empty segment file; blocking."""
    return OpenSegment(number, create_segment_file(disk, number, nonce), nonce, SEGMENT_HEADER)

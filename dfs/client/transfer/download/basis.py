"""A local file in which a download looks for the bytes of its source. rsync calls it a basis."""

import logging
import os
from collections.abc import Iterator

import trio

from dfs.chunks.fingerprints import Fingerprint

log = logging.getLogger(__name__)

SHIFTS = 3  # that are remembered
STEP = 1 << 20  # bytes that a search reads at once
NEEDLE = 256  # bytes of a sample that a search looks for
FALSE_HITS = 16  # in one step, after which its data counts as too repetitive


class BasisFile:
    """An untrusted file, which may change meanwhile. A search must run on a trio thread.

    A *shift* is an offset in this file minus the offset of the same data in the source.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.size = os.fstat(descriptor).st_size
        self.position = 0  # the end of the last match
        self._shifts = [0]  # the most recently useful first

    def take(self, offset: int, fingerprint: Fingerprint) -> bytes | None:
        """Return the bytes that the source has at an offset, if a known shift leads to them."""
        for shift in dict.fromkeys([*self._shifts, 0]):
            start = offset + shift
            data = self._read(start - fingerprint.before, fingerprint.size)
            if len(data) == fingerprint.size and fingerprint.matches(data):
                self._prefer(shift)
                self.position = start + fingerprint.length
                return data[fingerprint.before : fingerprint.before + fingerprint.length]
        return None

    def keep_up(self, offset: int) -> None:
        """Move the centre of searches along, even while another basis supplies the data."""
        self.position = min(self.size, max(self.position, offset + self._shifts[0]))

    def learn_shift(self, offset: int, sample: bytes, radius: int) -> bool:
        """Search around the last match for bytes of the source. Returns whether they were found."""
        needles = (sample[at : at + NEEDLE] for at in range(0, len(sample), 16 * NEEDLE))
        needle = max(needles, key=lambda part: len(set(part)))  # Padding occurs everywhere.
        lead = sample.find(needle)
        for start in self._steps(radius):
            trio.from_thread.check_cancelled()
            data = self._read(start, STEP + len(needle))
            hit = -1
            for _ in range(FALSE_HITS):
                if (hit := data.find(needle, hit + 1)) < 0:
                    break
                found = start + hit - lead
                if self._read(found, len(sample)) == sample:
                    self._prefer(found - offset)
                    return True
        return False

    def _steps(self, radius: int) -> Iterator[int]:
        centre = self.position // STEP * STEP
        for distance in range(0, min(radius, self.size) + 1, STEP):
            yield centre + distance
            yield centre - distance - STEP

    def _prefer(self, shift: int) -> None:
        self._shifts = [*dict.fromkeys([shift, *self._shifts])][:SHIFTS]

    def _read(self, offset: int, length: int) -> bytes:
        if not 0 <= offset < self.size:
            return b""
        try:
            return os.pread(self._descriptor, length, offset)
        except OSError as e:  # The download may be meant to replace this damaged file.
            log.info("a local copy cannot be read, and is not reused any further: %s", e)
            self.size = 0
            return b""

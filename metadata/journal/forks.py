"""The forks (`dfs.cluster.forks`) that a node knows of, kept across restarts.

On disk: the file `forks`, the `dfs.base.codec` tuple (format, ((volume, first, second), ...)).
"""

import logging
from collections.abc import Callable, Iterable

from dfs.cluster.forks import Fork
from dfs.cluster.map import ClusterMap
from dfs.disk.statefile import read_state, write_state
from dfs.env import Disk
from dfs.errors import DiskFull

log = logging.getLogger(__name__)

FILE = "forks"


class KnownForks:
    """Forks that this node has detected itself or has learned from its peers."""

    def __init__(self, disk: Disk, get_map: Callable[[], ClusterMap]) -> None:
        """Empty until `load`."""
        self._disk = disk
        self._get_map = get_map
        self._unsaved = False
        self.all: set[Fork] = set()  # including those that an operator has settled

    def load(self) -> None:
        """Read the file; raises `Corrupt`."""
        self.all = read_state(self._disk, FILE, lambda forks: {Fork(*f) for f in forks}) or set()

    def open(self) -> tuple[Fork, ...]:
        """The forks that no operator has settled yet."""
        return tuple(sorted(fork for fork in self.all if fork.is_open(self._get_map())))

    def descriptions(self) -> list[str]:
        """One message for each open fork."""
        return [fork.describe(self._get_map()) for fork in self.open()]

    def add(self, forks: Iterable[Fork]) -> None:
        """Remember forks.  On a full disk they count at once, and a later call saves them."""
        for fork in sorted(set(forks) - self.all):
            log.error("%s", fork.describe(self._get_map()))
            self.all.add(fork)
            self._unsaved = True
        if self._unsaved:
            try:
                write_state(self._disk, FILE, tuple(map(tuple, sorted(self.all))))
            except DiskFull as e:
                log.warning("the list of forks is not saved yet: %s", e)
            else:
                self._unsaved = False

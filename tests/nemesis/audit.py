"""The last stage of a run, which reads everything that the healed cluster holds."""

import contextlib
import logging
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import trio

from dfs.blocking import connect
from tests.nemesis import volumes
from tests.nemesis.history import Kind, Ledger, Period, read_history
from tests.nemesis.nodes import SupervisedCluster
from tests.nemesis.programs import keys, postgres
from tests.support.clusters import replicas
from tests.support.clusters.block_checks import check_file_system
from tests.support.waiting import wait_until

log = logging.getLogger(__name__)


class Auditor:
    """Any error is a violation, after which the other checks still run."""

    def __init__(self, cluster: SupervisedCluster, ledger: Ledger, timeout: float) -> None:
        self._cluster = cluster
        self._ledger = ledger
        self._timeout = timeout

    def check_health(self) -> None:
        cluster = self._cluster
        with self._checking("health"):
            wait_until(lambda: not cluster.alarms(), self._timeout, cluster.alarms, interval=3)
            cluster.admin("cluster", "wait", "--timeout", "1s")  # No replica refuses partitions.

    def check_keys(self) -> None:
        with self._checking("keys"), connect(self._cluster.file, timeout=60) as store:
            reader = keys.KeyReader(self._ledger, store)
            reader.scan("one", "one/", level="all")
            for workload, key in keys.written(read_history(self._ledger.directory)):
                reader.read(workload, key)

    def check_files(self, volume: str, snapshots: dict[str, Period]) -> None:
        with self._checking(f"the files of {volume}"):
            volumes.audit(self._cluster, self._ledger, volume, snapshots)

    def check_images(self, volume: str, fs_type: str) -> None:
        """Check a block volume and its snapshots in clones, because its database is running."""
        cluster = self._cluster
        # The list includes those that the mount has missed, which are like a disk after a crash.
        snapshots = [each["name"] for each in cluster.report("snapshot", "list", volume)]
        for snapshot in (*snapshots, None):
            clone = f"{volume}-{snapshot or 'now'}"
            with self._checking(f"the file system of {clone}"):
                state = ("--snapshot", snapshot) if snapshot else ()
                cluster.admin("volume", "clone", *state, volume, clone)
                check_file_system(cluster, clone, fs_type, cluster.rig.base / clone)

    def check_database(self, home: Path) -> None:
        with self._checking("PostgreSQL"):
            wait_until(lambda: postgres.is_ready(home), self._timeout, "it starts", interval=1)
            postgres.audit(self._ledger, home)

    def check_copies(self, volume: str) -> None:
        """Require that the chunkservers complete all replicas by themselves. No client may write.

        A write needs only a quorum, and the next catch-up pass adds the last replica. Health does
        not show that wait: it counts the copies of stand-ins, and tolerates a few missing ones.
        `dfs fsck` runs only once, because it starts the repair of all that it finds. A second run
        would hide corrupt replicas, and a catch-up that does not work.
        """
        outstanding = partial(trio.run, replicas.outstanding, self._cluster.file, volume)
        with self._checking(f"the catch-up of {volume}"):
            wait_until(lambda: not outstanding(), self._timeout, outstanding, interval=3)
        with self._checking(f"the copies of {volume}"):
            self._cluster.admin("fsck", "--all-copies", volume, timeout=600)

    @contextlib.contextmanager
    def _checking(self, subject: str) -> Iterator[None]:
        log.info("checking %s", subject)
        try:
            yield
        except Exception as error:
            self._ledger.note(subject, Kind.VIOLATION, f"{type(error).__name__}: {error}")

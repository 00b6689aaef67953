"""PostgreSQL and a shared claim under load, and what an operation may do to them."""

import contextlib
import itertools
import re
from typing import NamedTuple

from kubernetes.ledger import now
from kubernetes.workloads import Claim

LONGEST_PAUSE = 60  # seconds
# Like a server, it keeps its file open and outlives errors, so only a restart repairs it.
APPEND = """
cd /data
exec 3>>entries
while sleep 0.5; do
    read entry </proc/sys/kernel/random/uuid
    echo $entry | dd conv=fsync status=none >&3 && echo stored $NODE $entry || echo failed on $NODE
done"""
POSTGRES_ERROR = re.compile("(WARNING|ERROR|PANIC):|FATAL: +could not|not properly shut down")


class Append(NamedTuple):
    at: float  # Unix time
    node: str
    entry: str


class Load:
    """A ledger, and three pods that append to one file.  No block may lose a write of either."""

    def __init__(self, session, ledger):
        self._session = session
        self._ledger = ledger
        self.claim = Claim(session)
        self.claim.deploy_everywhere(APPEND)

    @contextlib.contextmanager
    def undisturbed(self):
        """No write fails, and no container of an application restarts."""
        selection = ("-l", f"app in (postgres,{self.claim.name})")
        with self.without_io_errors():
            containers = self._session.containers(*selection)
            failures = len(self._ledger.failures)
            yield
        assert self._session.containers(*selection) == containers, "an application was restarted"
        assert len(self._ledger.failures) == failures, "a transaction has failed"

    @contextlib.contextmanager
    def without_io_errors(self, absent=None):
        """The applications may stop in order, but no operation on their files fails."""
        with self.recovering(absent):
            began = now()
            yield
        lines = self._session.watch.lines
        errors = [line for line in lines(self.claim.name) if not line.text.startswith("stored ")]
        errors += [line for line in lines("postgres-0") if POSTGRES_ERROR.search(line.text)]
        errors = [line.text for line in errors if line.at > began]
        assert not errors, errors[:10]

    @contextlib.contextmanager
    def recovering(self, absent=None, unnoticed=0):
        """Each application works again in time, except for the appends on the node `absent`.

        PostgreSQL also gets the `unnoticed` seconds that Kubernetes needs to miss a node.
        """
        self._session.watch.forget_restarts()
        with self._ledger.writing():
            nodes = self._wait_for_writes() - {absent}
            began = now()
            yield
            self._wait_for_writes()
            ended = now()
        appends = self._appends()
        database = _longest_pause(self._ledger.acknowledged, began, ended)
        shared = max(
            _longest_pause([each for each in appends if each.node == node], began, ended)
            for node in nodes
        )
        self._session.say(f"PAUSE: PostgreSQL {database:.1f} s, the shared claim {shared:.1f} s")
        self._ledger.verify()
        self._verify(appends)
        assert max(database - unnoticed, shared) <= LONGEST_PAUSE, (database, shared)

    def _wait_for_writes(self):
        """Wait until PostgreSQL and all three pods write, and return the nodes of those pods."""
        since = now()

        def nodes():
            return {each.node for each in self._appends() if each.at > since}

        def all_write():
            return self._ledger.acknowledged[-1].at > since and len(nodes()) >= 3

        self._session.wait("a write of each application", all_write, 2 * LONGEST_PAUSE)
        return nodes()

    def _appends(self):
        return [
            Append(line.at, *line.text.removeprefix("stored ").split())
            for line in self._session.watch.lines(self.claim.name)
            if line.text.startswith("stored ")
        ]

    def _verify(self, appends):
        """Read the file with a new client, because a mount could have it in a cache."""
        read = f"kubectl -n dfs exec metadata-0 -- dfs cat {self.claim.volume}:/entries"
        stored = set(self._session.cluster.run(*read.split()).split())
        lost = [each for each in appends if each.entry not in stored]
        assert not lost, f"{len(lost)} appends are lost, such as {lost[0]}"
        self._session.say(f"all {len(appends)} acknowledged appends are there")


def _longest_pause(writes, began, ended):
    times = [began, *(write.at for write in writes if began < write.at < ended), ended]
    return max(later - earlier for earlier, later in itertools.pairwise(times))

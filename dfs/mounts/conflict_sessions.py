"""The names of the sessions by which mounts report a conflict to `dfs health`.

A mount that has lost changes or locks opens a read-only session, whose name says so. That needs
only the mount's own grant, and no new request or format. The report ends with the session, so a
dead machine leaves nothing behind that an operator would have to clear. The mount of a block
volume reports a full file system in the same way.

The mount service reports for its mounts. It also names each Kubernetes pod whose mount no longer
works, which the failover controller then restarts.
"""

from enum import Enum

from dfs.client.session.naming import SessionNameParts, make_session_name, parse_session_name

FENCED_POD = "fenced mount in pod "  # followed by the UID


class ConflictReport(Enum):
    """The beginning of the session's name. Monitors of other releases read it too."""

    FENCED = "fenced after a conflict: "
    REOPENED = "reopened after a conflict: "
    FULL = "full file system: "
    NEARLY_FULL = "nearly full file system: "

    def session_name(self, mount_session: str) -> str:
        """Derive the name from that of the mount, so that all its processes use the same one."""
        mount = parse_session_name(mount_session)
        return make_session_name(self.value + mount.program, mount.since_ns or 0, mount.pid or 0)


def parse_conflict_report(session: SessionNameParts) -> tuple[ConflictReport, str] | None:
    """Return what a session reports and a description of its mount; None for any other session."""
    for report in ConflictReport:
        if session.program.startswith(report.value):
            where = f" on {session.host} (process {session.pid})" if session.host else ""
            return report, session.program.removeprefix(report.value) + where
    return None


def fenced_pod(session_name: str) -> str | None:
    """Return the UID of the pod that a session reports; None for any other session."""
    program = parse_session_name(session_name).program
    return program.removeprefix(FENCED_POD) if program.startswith(FENCED_POD) else None

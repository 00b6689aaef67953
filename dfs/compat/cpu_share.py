"""COMPAT(0.6): the released `CpuShare`. It has no effect, because jobs pace themselves."""

LOW, FAIR = 19, 0
STARVATION_LIMIT = 1.0


class CpuShare:
    """See `dfs.daemon.job_pacer` for its replacement."""

    def __init__(self, pid: int) -> None:
        self._pid = pid

    def begin(self) -> None:
        """Do nothing."""

    def check(self) -> None:
        """Do nothing."""

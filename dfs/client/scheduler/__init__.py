"""The scheduler of all chunk transfers of a client.

A task declares how urgent its transfers are (`demand`). Each direction of the link has a `lane`,
which admits transfers into a window that follows the measured rate (`meter`). An admitted
`transfer` sends requests and watches their progress, and its caller chooses the servers. Local
reads queue at their `disk` instead, and `speeds` compares local disks with remote servers.
Many short `ranges` can share one transfer.

Time without progress has these effects, and time with progress has none:

    `Lane.patience`        A request is *stalled*, and may be hedged within the budget.
    `Lane.silence_limit`   The transfer is *silent*. It hedges at no charge (see `ReadRace`).
    twice as long          The transfer frees its part of the window.
    `transfer.QUEUE_AFTER` A `server_queue` that moves ahead of it counts as progress.
    `lane.OUTAGE`          If nothing else moves either, all queued transfers start.
    `transfer.GIVE_UP`     The transfer fails.

The scheduler only decides when a request is sent. No quorum or verification depends on it.
"""

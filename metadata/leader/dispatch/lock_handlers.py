"""The handlers of `lock_rpc`, which take, release and list file locks."""

from dfs.env import Handler
from dfs.metadata.leader.dispatch.serving import LeaderRouter
from dfs.metadata.leader.view.watch_service import MAX_WATCH
from dfs.volume.grants.lock_requests import SURVEY_WAIT
from dfs.wire.methods import lock_rpc


def lock_handlers(router: LeaderRouter) -> dict[str, Handler]:
    """The handlers by RPC name."""
    route = router.route
    return dict(
        [
            route(lock_rpc.LOCK, lambda s, r: s.locks.lock(r.sid, r.no, r.have, r.whole, r.asks)),
            route(
                lock_rpc.BORROW,
                lambda s, r: s.locks.lock(r.sid, r.no, r.have, r.whole, r.asks, r.repeats),
            ),
            route(
                lock_rpc.GRANTED,
                lambda s, r: s.locks.granted(r.sid, r.have, r.tickets, min(r.wait, MAX_WATCH)),
                waits=MAX_WATCH,
            ),
            route(lock_rpc.RECLAIM, lambda s, r: s.locks.reclaim(r.sid, r.lost, r.asks)),
            route(lock_rpc.LOCKS, lambda s, _: s.clients.survey(), waits=SURVEY_WAIT),
            route(
                lock_rpc.SURVEYED, lambda s, r: s.clients.note_answer(r.sid, r.seq, r.locks, r.gap)
            ),
        ]
    )

"""A map keeper for simulations in which the test sets the cluster map for all nodes at once."""

from collections.abc import Callable

from dfs.cluster.map import ClusterMap
from dfs.env import MethodHandler
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.message_format import WireTuple


class FixedMapKeeper(MapKeeper):
    """Returns the map of `get_map`. It fetches no maps, guards no handlers and notifies no one."""

    def __init__(self, get_map: Callable[[], ClusterMap]) -> None:
        """`get_map` may return another map at any time."""
        super().__init__(get_map())
        self._get_map = get_map

    def __call__(self) -> ClusterMap:
        return self._get_map()

    @property
    def fenced(self) -> int:
        """The current epoch, because requests in progress are not counted."""
        return self().epoch

    def guard[RequestT: WireTuple, ReplyT: WireTuple](
        self, handler: MethodHandler[RequestT, ReplyT], *_args: object, **_options: object
    ) -> MethodHandler[RequestT, ReplyT]:
        return handler

"""Interrupts a garbage collection cycle at a chosen step."""

from dfs.metadata.gc.cycle import GcCycle


class Interrupted(GcCycle):
    """A GC cycle that is interrupted after it has read the newest trees."""

    def __init__(self, *args, then):
        super().__init__(*args)
        self.then = then

    async def _purge(self, *args):
        await super()._purge(*args)
        await self.then()

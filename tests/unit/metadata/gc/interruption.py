"""Interrupts a garbage collection cycle at a chosen step."""

from dfs.metadata.gc.cycle import GcCycle


class Interrupted(GcCycle):
    """A GC cycle that is interrupted after it has read the newest trees."""

    def __init__(self, *args, then):
        super().__init__(*args)
        self.then = then

    async def _keep_history(self, *args):
        await self.then()
        await super()._keep_history(*args)

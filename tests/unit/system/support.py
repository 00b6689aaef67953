"""What the tests of the poller and of its users share."""

from dfs.system.scheduling.poller import current_poller

TIMEOUT = 20  # seconds after which a leader that has missed something is stopped


async def enabled():
    poller = current_poller()
    await poller.enable()
    return poller


class Passes:
    """Counts the passes of the scheduler."""

    count = 0

    def before_io_wait(self, _timeout):
        self.count += 1

"""The child process through which a mount process acts on the stack above it.

    python -m dfs.block.upkeep ACTION IMAGE_DEVICE IMAGE

Every action can wait for the image mount, so no thread of the mount process may run it. The child
logs to its standard error, and exits with status 1 if the action should be repeated.
"""

import contextlib
import logging
import os
import select
import signal
import sys
from enum import StrEnum, auto
from pathlib import Path

from dfs.block import freezing, growth, holding, lifetime, trimming
from dfs.block.device_queue import shorten_queue
from dfs.block.stack import BlockStack, stack_over
from dfs.errors import DfsError
from dfs.system.vfs import loop
from dfs.volume.block import IMAGE

log = logging.getLogger(__name__)

MAX_FREEZE = 10.0  # seconds after which the child thaws, whatever the mount process does


class UpkeepAction(StrEnum):
    """What a child does."""

    FREEZE = auto()  # It prints a line once frozen, and thaws at the end of its standard input.
    THAW = auto()
    GROW = auto()
    TRIM = auto()
    HOLD = auto()
    TUNE = auto()
    RELEASE = auto()
    SYNC = auto()


def upkeep_command(action: UpkeepAction, image_device: str, image_mount: Path) -> list[str]:
    """Return the command line of a child."""
    image = str(image_mount / IMAGE)
    return [sys.executable, "-P", "-m", "dfs.block.upkeep", action, image_device, image]


def _hold_frozen(stack: BlockStack) -> None:
    # A service manager sends these signals to all processes of a mount.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, signal.SIG_IGN)
    with freezing.frozen(stack), contextlib.suppress(BrokenPipeError):  # The parent has died.
        os.write(sys.stdout.fileno(), b"frozen\n")
        select.select([sys.stdin], [], [], MAX_FREEZE)


def _perform(action: UpkeepAction, stack: BlockStack, image: Path) -> None:
    match action:
        case UpkeepAction.FREEZE:
            _hold_frozen(stack)
        case UpkeepAction.THAW:
            freezing.thaw(stack)
        case UpkeepAction.GROW:
            growth.grow(image)
        case UpkeepAction.TRIM:
            trimming.trim(stack)
        case UpkeepAction.HOLD:
            holding.hold_again(stack)
        case UpkeepAction.TUNE:
            shorten_queue(stack.loop)
        case UpkeepAction.RELEASE:
            lifetime.release(stack)
        case UpkeepAction.SYNC:
            with stack.opened() as device:
                loop.write_out(device)


def main(action: str, image_device: str, image: str) -> int:
    """Run an action if the image mount has a stack, and return the exit status."""
    logging.basicConfig(format=f"%(asctime)s %(levelname)s {action}: %(message)s")
    try:
        if stack := stack_over(image_device):
            _perform(UpkeepAction(action), stack, Path(image))
    except growth.GrowthRefused as e:
        log.warning("%s", e)
    except (OSError, DfsError) as e:
        log.warning("%s", e)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

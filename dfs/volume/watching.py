"""How long the cluster keeps what the cursor of a watch needs (`dfs/client/watch/README.md`)."""

from typing import Final

WATCHED: Final = "watched"  # a parameter of the volume, which its first watch sets for good
CURSOR_LIFETIME = 15 * 60.0  # seconds after the end of a watch, as the manual promises
MAX_CURSOR_LAG = 4 * 60.0  # seconds by which the last cursor of a running watch is behind, at most
# Seconds for which entries and tree nodes outlive their last use. The extra minute allows for
# clocks that run at different rates, and for the time that a resumed watch needs to catch up.
KEPT_FOR_WATCHES = CURSOR_LIFETIME + MAX_CURSOR_LAG + 60.0

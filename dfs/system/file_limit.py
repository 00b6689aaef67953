"""The limit of a process's open files, whose usual 1,024 are too few for a large cluster."""

import logging
import resource

log = logging.getLogger(__name__)


def raise_file_limit() -> None:
    """Raise the soft limit to the hard one. `select` cannot watch the additional descriptors."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError) as e:  # A sandbox forbids it, or `fs.nr_open` was lowered.
        log.warning("the limit of open files stays at %d: %s", soft, e)

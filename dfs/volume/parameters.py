"""The table of volume settings, from which every interface takes its names and its checks.

A value is given as text, as on the command line, or as the Python value that the text stands for.
Checks that need the cluster are in `dfs.client.registry.prepare_params`.
"""

import contextlib
import logging
import math
import operator
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from numbers import Real
from typing import Any, Final, NamedTuple

from dfs.base.idmap import LAST
from dfs.base.ids import MAX_COPIES, scheme_in
from dfs.base.sizes import MAX_LIMIT, parse_bytes, parse_number
from dfs.errors import InvalidArgument
from dfs.volume import history_budget, retention
from dfs.volume.block import BLOCK, FS_TYPES, parse_fs_type
from dfs.volume.records.params import as_volume_params
from dfs.volume.redundancy import parse_scheme

log = logging.getLogger(__name__)


def _limit(parse: Callable[[str], int], value: object) -> int:
    """Parse a quota, where 0 means unlimited. A fractional number is rounded up."""
    if not isinstance(value, bool) and isinstance(value, Real):
        with contextlib.suppress(ValueError, OverflowError):  # `parse` refuses NaN and infinity
            number = operator.index(math.ceil(value))
            if not value < 0 and number <= MAX_LIMIT:
                return number
    return parse(str(value))


def _copies(value: object) -> int:
    """Parse a replication factor, where 0 stands for that of the cluster."""
    if type(value) is int and (scheme := scheme_in(value)) and value == scheme.redundancy():
        return value  # the stored form of `erasure`
    with contextlib.suppress(InvalidArgument):
        if (number := 0 if value == 0 else parse_number(str(value))) <= MAX_COPIES:
            return number
    raise InvalidArgument(f"the replication factor must be 1 to {MAX_COPIES}, not {value!r}")


def _flag(value: object) -> bool:
    if value in (True, False):
        return bool(value)
    if str(value).lower() not in ("true", "false"):
        raise InvalidArgument("the value must be true or false")  # It may be a passphrase.
    return str(value).lower() == "true"


def _owner(value: object) -> tuple[int, ...]:
    ids = tuple(value) if isinstance(value, tuple | list) else ()
    if len(ids) != 2 or not all(type(number) is int and 0 <= number <= LAST for number in ids):
        raise InvalidArgument(f"{value!r} is not a pair of a numeric UID and GID")
    return ids


class VolumeParameter(NamedTuple):
    """One setting. Its name in an interface is empty if that interface does not offer it."""

    key: str  # in Python and in the registry
    parse: Callable[[Any], object]  # raises `InvalidArgument`
    help: str
    default: str
    flag: str = ""  # on the command line
    storage_class: str = ""  # in a Kubernetes StorageClass
    docker: str = ""  # among the options of a Docker volume
    mutable: bool = True  # whether it can change after the volume is created


_TABLE = (
    VolumeParameter(
        "quota_bytes",
        partial(_limit, parse_bytes),
        "Limit on the bytes that the files hold, such as 500M or 10GiB (units are powers of 1024),"
        " or `none`.",
        default="none",
        flag="--quota-bytes",
        docker="size",
    ),
    VolumeParameter(
        "quota_inodes",
        partial(_limit, parse_number),
        "Limit on the number of files, directories and symbolic links, including the root"
        " directory, or `none`.",
        default="none",
        flag="--quota-files",
        storage_class="files",
        docker="files",
    ),
    VolumeParameter(
        "history",
        retention.storable,
        "Retention policy for automatic restore points: `none`, or a space-separated list of"
        " STEP:SPAN rules. Each rule keeps one restore point per STEP for the last SPAN, so 1h:7d"
        " keeps one per hour for seven days. The units are s, m, h, d, w, mo and y.",
        default=retention.DEFAULT,
        flag="--history",
        storage_class="history",
    ),
    VolumeParameter(
        retention.MINIMUM,
        retention.storable_minimum,
        "How much of the history is kept even when a disk is full, such as 2d, or `none`. Older"
        " restore points expire early if that helps such a disk. If only newer ones hold its space,"
        " writes fail.",
        default=retention.NONE,
        flag="--history-minimum",
        storage_class="historyMinimum",
    ),
    VolumeParameter(
        history_budget.BUDGET,
        history_budget.storable_budget,
        "Limit on the data and metadata that only the history holds: a size such as 50GiB, `none`"
        f" or `auto`. `auto` is {history_budget.AUTO_FACTOR} times the quota (1 GiB without one) or"
        " the largest retained state, whichever is larger, and grows if the anchors need more. A"
        " volume over its budget thins out its own history, except for the minimum. Volumes from"
        " release 0.5 or earlier have no budget.",
        default=history_budget.AUTO,
        flag="--history-budget",
        storage_class="historyBudget",
    ),
    VolumeParameter(
        "copies",
        _copies,
        "Replication factor of file data: the number of chunkservers that store each chunk, from"
        f" 1 to {MAX_COPIES}.",
        default="that of the cluster",
        flag="--copies",
        storage_class="copies",
        docker="copies",
    ),
    VolumeParameter(
        "erasure",
        lambda value: parse_scheme(str(value)),
        "Erasure-code file data instead of replicating it: store each large chunk as K data and M"
        " parity fragments, of which any M may be lost. 4+2 needs six chunkservers on at least"
        " three hosts. Afterwards, releases before 0.3 cannot use the cluster.",
        default="off",
        flag="--erasure",
        storage_class="erasure",
        docker="erasure",
    ),
    VolumeParameter(
        "compress",
        _flag,
        "Compress file data.",
        default="true",
        flag="--no-compress",
        storage_class="compress",
        mutable=False,
    ),
    VolumeParameter(
        "acls",
        _flag,
        "Allow setting POSIX ACLs on mounts, unless a mount option says otherwise. It is off for"
        " volumes from before release 0.4.",
        default="true",
        flag="--no-acls",
        storage_class="acls",
        mutable=False,
    ),
    VolumeParameter(
        "encrypt",
        _flag,
        "Encrypt file data with the key in the file DFS_KEY_FILE, or the key that DFS_KEY_COMMAND"
        " prints. If the key is lost, the data is lost.",
        default="false",
        flag="--encrypt",
        storage_class="encrypt",
        mutable=False,
    ),
    VolumeParameter(
        BLOCK,
        parse_fs_type,
        "The file system of a block volume: `ext4`, `xfs`, or `raw` for a bare device. The quota is"
        " the size of such a volume.",
        default="not a block volume",
        flag="--fs-type",
        docker="block",
        mutable=False,
    ),
    VolumeParameter(
        "owner",
        _owner,
        "The UID and GID of the root directory, as a pair.",
        default="root; on the command line, the caller",
        mutable=False,
    ),
)
PARAMETERS = {row.key: row for row in _TABLE}
_BY_NAME = {
    name.lower().lstrip("-").replace("-", "_"): row
    for row in _TABLE
    for name in (row.key, row.flag, row.storage_class, row.docker)
    if name
} | dict.fromkeys(("encrypted", "encryption"), PARAMETERS["encrypt"])
KEYSPACE: Final = "keyspace"  # the parameter with the ID of the strict keyspace that owns a volume
# The parameters that dfs itself records, with their types.
_INTERNAL: dict[str, type] = {
    **dict.fromkeys(("salt", "secret", "root", "receiving", KEYSPACE), bytes),
    **dict.fromkeys(("chunk_size", "created", "n", "w", "foreign", "format_6"), int),
    **dict.fromkeys(("class", "name", "copy_of", "pending"), str),
    **dict.fromkeys(("csi", "received"), dict),
    **dict.fromkeys(retention.COLLECTOR_RECORDS, tuple),
}
HISTORY_PARAMS = (retention.PARAMETER, retention.MINIMUM, history_budget.BUDGET)
# The parameters that backups, mirrors and sites take from their source.
SENT_PARAMS = (
    *("chunk_size", "compress", "class", "quota_bytes", "quota_inodes"),
    *HISTORY_PARAMS,
    "acls",
    BLOCK,
)


def parse_params(given: Mapping[str, object]) -> dict[str, Any]:
    """Check settings under the names of any interface, and return them under their keys.

    None means that a setting is not given. An unknown key is kept and logged, because programs
    store labels of their own. Raises `InvalidArgument`.
    """
    params: dict[str, object] = {}
    for name, value in given.items():
        if not isinstance(name, str):
            raise InvalidArgument(f"the name of a volume setting must be text, not {name!r}")
        spelling = name.lower().lstrip("-").replace("-", "_")
        if (row := _BY_NAME.get(spelling)) is None:
            _check_other(name, value)
            params[name] = value
        elif value is not None:
            try:
                parsed = row.parse(value)
            except InvalidArgument as e:
                raise InvalidArgument(f"volume setting {name}: {e}") from None
            parsed = not parsed if spelling.startswith("no_") else parsed
            if params.setdefault(row.key, parsed) != parsed:
                raise InvalidArgument(f"volume setting {row.key} is given twice: omit {name}")
    if params.get("copies") and "erasure" in params:
        raise InvalidArgument("copies and erasure cannot be used together: omit one of them")
    return params


def _check_other(name: str, value: object) -> None:
    known = f"the settings are {', '.join(PARAMETERS)}"
    if name in ("site", "join", "mirror", "geo"):
        raise InvalidArgument(f"{name} does not link a volume here: use `dfs site` or `dfs mirror`")
    if name not in _INTERNAL:
        log.warning("%r is not a volume setting and has no effect; %s", name, known)
    elif not isinstance(value, _INTERNAL[name]):
        raise InvalidArgument(f"the volume parameter {name} is reserved for dfs; {known}")


# COMPAT(0.3): its library stored any value, so readers of stored values use the functions below.


def stored_limit(value: object) -> int:
    """Return a stored quota, or 0 (unlimited) if it is invalid."""
    if type(value) is int or type(value) is float:
        return math.ceil(value) if 0 <= value <= MAX_LIMIT else 0
    return 0


def is_valid(key: str, value: object) -> bool:
    """Whether a value of one of `SENT_PARAMS` is in the form in which dfs stores it."""
    if key in HISTORY_PARAMS:
        with contextlib.suppress(InvalidArgument):
            retention.policy_of({key: value})
            retention.minimum_of({key: value})
            history_budget.budget_of({key: value}, auto=0)
            return True
        return False
    if key == BLOCK:
        return value in FS_TYPES
    if key in ("compress", "class", "acls"):
        return type(value) is _INTERNAL.get(key, bool)
    if key == "chunk_size" and type(value) is not int:
        return False
    return value == 0 or stored_limit(value) > 0


def sent_params(stored: Mapping[str, object]) -> dict[str, object]:
    """Return the parameters for another cluster, without the invalid ones that it would refuse."""
    valid = {k: stored[k] for k in SENT_PARAMS if k in stored and is_valid(k, stored[k])}
    return {k: stored_limit(v) if isinstance(v, float) else v for k, v in valid.items()}


def stored_problems(volume: str, stored: Mapping[str, object]) -> Iterator[str]:
    """Describe each stored setting that is not in effect, with its remedy."""
    for key in ("quota_bytes", "quota_inodes", *HISTORY_PARAMS):
        if key in stored and not is_valid(key, stored[key]):
            command = f"dfs volume set {PARAMETERS[key].flag} VALUE {volume}"
            yield f"{key} is {stored[key]!r:.60}: run `{command}`"
    params = as_volume_params(stored)
    if params.get("encrypt") and not params.get("secret"):
        yield "it is not encrypted, although that was requested: copy it to an encrypted volume"

"""The command line of a daemon, with defaults from `dfs.toml`."""

import argparse
import os
from pathlib import Path

from dfs.auth.local_trust import VARIABLE, LocalTrust
from dfs.base.sizes import is_number, parse_bytes
from dfs.cluster.address import is_address
from dfs.cluster.map import METADATA
from dfs.daemon.datadir import PROGRAMS
from dfs.daemon.metrics import parse_listen
from dfs.errors import ConfigError, InvalidArgument
from dfs.system.configfile import (
    DAEMON,
    Check,
    check_absolute_path,
    find,
    format_value,
    one_of,
    raise_problems,
    switch,
    text,
)

LEVELS = ("debug", "info", "warning", "error")
USERS = "local-users"
METRICS_OFFSET = "DFS_METRICS_PORT_OFFSET"
INDEX_MEMORY, INDEX_VARIABLE = "index-memory", "DFS_INDEX_MEMORY"
MIN_INDEX_MIB = 16


def _address(text: str) -> None:
    if not is_address(text):
        raise ConfigError(f"must be tcp://HOST:PORT or unix:///PATH, not {format_value(text)}")


def _index_bytes(text: str) -> int:
    advice = f"the index memory must be a size of {MIN_INDEX_MIB}M or more, not {text!r}"
    try:
        size = parse_bytes(text)
    except InvalidArgument:
        raise ConfigError(advice) from None
    if size < MIN_INDEX_MIB << 20:
        raise ConfigError(advice)
    return size


def _misplaced(_value: object) -> str:
    raise ConfigError("only the metadata daemon has this option: move it to [metadata]")


# The options that `dfs.toml` may set: all except --data, --map and --config.
OPTIONS: dict[str, Check] = {
    "listen": text("listen", _address),
    "insecure-listen-any": switch("insecure-listen-any"),
    USERS: text(USERS, LocalTrust.of, many=","),
    "metrics": text("metrics", parse_listen),
    "audit": text("audit", check_absolute_path),
    "audit-opens": switch("audit-opens"),
    "log-level": text("log-level", one_of(*LEVELS)),
    INDEX_MEMORY: text(INDEX_MEMORY, _index_bytes),
}


def options_of(table: str) -> dict[str, Check]:
    """The checks for the options in one table of `dfs.toml`."""
    return OPTIONS if table == PROGRAMS[METADATA] else OPTIONS | {INDEX_MEMORY: _misplaced}


def service_options(args: argparse.Namespace) -> dict[str, int]:
    """The keyword arguments for the service of the daemon's role; raises `ConfigError`."""
    return {"index_bytes": _index_bytes(args.index_memory)} if "index_memory" in args else {}


def parse_arguments(role: str, argv: list[str] | None) -> argparse.Namespace:
    """Parse the options; raises `ConfigError` if the configuration file is invalid.

    The command line overrides the environment, which overrides the file.
    """
    parser = make_parser(role)
    given = parser.parse_args(argv)
    file = find(given.map, given.config)
    if file is None:
        return given
    words: dict[str, str] = {}
    for table in (DAEMON, PROGRAMS[role]):
        found, problems = file.as_arguments(table, options_of(table))
        raise_problems(problems)
        words.update(found)
    for option, variable in ((USERS, VARIABLE), (INDEX_MEMORY, INDEX_VARIABLE)):
        if os.environ.get(variable):
            words.pop(option, None)
    # The values from the file become the defaults of the real command line.
    defaults = parser.parse_args([*words.values(), f"--data={given.data}"])
    return parser.parse_args(argv, defaults)


def metrics_address(option: str) -> tuple[str, int]:
    """Return where to serve metrics. The disks of a machine share the option, and add an offset."""
    host, port = parse_listen(option)
    offset = os.environ.get(METRICS_OFFSET, "0")
    if not is_number(offset) or port + int(offset) > 65535:
        raise ConfigError(f"{METRICS_OFFSET}={offset} cannot be added to the metrics port {port}")
    return host, port and port + int(offset)


def make_parser(role: str) -> argparse.ArgumentParser:
    """Return the parser for the daemon of `role`."""
    parser = argparse.ArgumentParser(
        prog=f"python -m {PROGRAMS[role]}",
        description=f"The {role} daemon of a dfs node.",
    )
    parser.add_argument(
        "--data",
        type=Path,
        required=True,
        metavar="DIR",
        help="data directory, which contains the MARKER file",
    )
    parser.add_argument(
        "--map",
        type=Path,
        metavar="FILE",
        help="cluster map file; the daemon uses this file or DIR/map, whichever is newer",
    )
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="configuration file (default: $DFS_CONFIG, or dfs.toml beside the map)",
    )
    parser.add_argument(
        "--listen",
        metavar="ADDRESS",
        help="listen on this address instead of the address in the cluster map",
    )
    parser.add_argument(
        "--insecure-listen-any",
        action=argparse.BooleanOptionalAction,
        default=False,
        help="allow a non-loopback address without authentication",
    )
    parser.add_argument(
        "--local-users",
        metavar="USERS",
        help=(
            "local users that may connect over loopback, in addition to root and the daemon's own"
            " user: comma-separated names, UIDs and @groups, or any (the default with"
            f" --insecure-listen-any and no credential); can also be set with {VARIABLE}"
        ),
    )
    parser.add_argument(
        "--metrics",
        metavar="[HOST:]PORT",
        help="serve Prometheus metrics and /healthz on this address (without HOST: loopback only)",
    )
    parser.add_argument(
        "--audit",
        type=Path,
        metavar="FILE",
        help=(
            "append one JSON line to this file for each change to volumes, users, the cluster map"
            " or the cluster's keys, and for each refused request"
        ),
    )
    parser.add_argument(
        "--audit-opens",
        action=argparse.BooleanOptionalAction,
        default=False,
        help="also record in the audit log which client opens which volume",
    )
    parser.add_argument(
        "--log-level", default="info", choices=LEVELS, help="lowest level of the messages to log"
    )
    if role == METADATA:
        parser.add_argument(
            "--index-memory",
            metavar="SIZE",
            default=os.environ.get(INDEX_VARIABLE) or "128M",
            help=(
                "most memory for the indexes and filters of the metadata store; can also be set"
                f" with {INDEX_VARIABLE}"
            ),
        )
    return parser

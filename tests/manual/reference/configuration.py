"""docs/reference/configuration.md: the options of dfs.toml, and the environment variables."""

from manual.reference.markdown import fenced, table

from dfs.cli.volumes import mount_config
from dfs.daemon.arguments import OPTIONS, make_parser
from dfs.mounts.mount_options import MOUNT_OPTIONS

INTRODUCTION = """
# Configuration

The optional file `dfs.toml` sets the options of the daemons and mounts of one machine. It is in the same directory as
`cluster.json` and `map`: `/etc/dfs` for a [systemd installation](../install.md), or the cluster directory for
`dfs cluster up`. `DFS_CONFIG`, or `--config` of a daemon, names another file. An empty name disables the file.

```sh
dfs config example > /etc/dfs/dfs.toml    # every option, commented out
dfs config check                          # exits with 1 and lists the mistakes, if there are any
systemctl restart dfs-metadata@node1      # running daemons do not reload the file
```

Daemons and mounts refuse to start if the file has an unknown option or an invalid value, because a misspelled option
could leave access open.

## Precedence

1. The command line. Every option except `key-file` and `key-command` has a flag of the same name.
   A negative flag such as `--no-survive` turns off an option
   of the file, and so does a conflicting flag: `dfs mount --read-only` ignores `exclusive = true`.
2. The environment.
3. The specific table: `[metadata]`, `[chunkserver]` or `[volume.NAME]`.
4. The general table: `[daemon]` or `[mount]`.
"""
EXAMPLE = """
[daemon]
local-users = ["alice", "@staff"]

[metadata]
metrics = 9101

[mount]
survive = true

[volume.pgdata]
exclusive = true
"""
DAEMONS = """
## Daemon options

These options belong in `[daemon]`, `[metadata]` or `[chunkserver]`, and `index-memory` only in `[metadata]`.
The flags `--data DIR` and `--map FILE`, which
identify a daemon, exist only on its command line. See also [Security](../security.md) and [Prometheus](../prometheus.md).
"""
MOUNTS = """
## Mount options

These options belong in `[mount]` or `[volume.NAME]`. They apply to `dfs mount`, to `/etc/fstab` and to the unit
`dfs-mount@`. [Mounting](../mounting.md) explains them. Each mount needs its own `metrics` port.
"""
# What the parsers cannot tell, because the code applies these defaults later.
DEFAULTS = {
    "xattrs": "`true`",
    "acls": "the volume's setting",
    "listen": "the address in the cluster map",
    "local-users": "root, the daemon's user and the owner of its data",
    "hard": "`true`",
    "survive": "`true`",
    "relatime": "`true`",
    "syncfs": "`true`",
    "hide-snapshots": "`true` without `snapshots`",
    "require-encryption": "`true` if `[volume.NAME]` has a key option, otherwise `false`",
    "gid": "each file's own group",
}
VALUES = {
    "listen": "`tcp://HOST:PORT` or `unix:///PATH`",
    "local-users": "list of strings, or `any`",
    "audit": "absolute path; the units may write to `/var/log/dfs`",
    "gid": "number",
    "cache": "number",
}
KEY_OPTIONS = {
    "key-file": ("absolute path", "File that contains the key of an encrypted volume."),
    "key-command": ("string", "Command that prints the key. It runs without a shell."),
}
VARIABLES = """
## Environment variables

| Variable | Default | Meaning |
|---|---|---|
| `DFS_CLUSTER` | The current context, `.demo/cluster.json`, `cluster.json`, then `/etc/dfs/cluster.json` | The cluster file, its directory, a user's credential file, or `@CONTEXT`. Same as `--cluster`. |
| `DFS_CONTEXT_DIR` | `dfs/contexts` in `$XDG_CONFIG_HOME` or `~/.config` | Where [contexts](../contexts.md) are stored. |
| `DFS_CONFIG` | `dfs.toml` next to the cluster file | The configuration file. An empty value disables it. |
| `DFS_CREDENTIAL` | `credential.pem` next to the cluster file | The credential to authenticate with. |
| `DFS_TIMEOUT` | `20` | Seconds that a command waits for a quorum. Same as `--timeout`. |
| `DFS_ZONE` | that of the nodes on this machine | The [zone](../kv.md#zones) of `dfs kv`, its gateway and `dfs.connect`. Same as `dfs --zone`. |
| `DFS_LOG` | no log; `info` for `dfs csi` | Log level of a command: `debug`, `info`, `warning` or `error`. |
| `DFS_MAX_VOLUMES` | what fits into memory | The [volumes per node](../mount-memory.md#volumes-per-node) that `dfs csi` reports. Same as `--max-volumes`. |
| `DFS_SAVED_CHANGES` | [by user](limits.md#saved-changes) | Where mounts [save changes](../mounting.md#saved-changes). The mount service uses `saved-changes` in its `--state`. |
| `DFS_CLIENT_NOTE` | none | Set by the unit `dfs-mount@` and the Compose service `mount`, so that a mount that is restarted after a crash cannot escape a [fence](../clients.md#fences). |
| `DFS_EVICTION_NOTE` | none | Set by the mount service, so that it does not restore an [evicted](../clients.md#evicting-a-client) or fenced mount. |
| `DFS_KNOWN_ADDRESSES` | none | Set by the mount service and the CSI driver: the directory in which they keep the addresses of the daemons for an outage of DNS. |
| `DFS_OUTLIVE_CONTAINERS` | none | Set by `dfs mount-service --container`, so that its mounts put off SIGTERM while containers have them. |
| `DFS_OUTLIVE_MOUNTS_OF` | none | The name of a daemon's machine. The daemon puts off SIGTERM for up to 85 s while that machine has mounts, but obeys SIGINT at once. |
| `DFS_METRICS_SOCKET` | none | Set by the mount service, so that it can collect the [metrics of its mounts](../prometheus.md#mounts-of-containers). |
| `DFS_MEMORY_LEDGER` | none | Set by the mount service and the `mount-default` pod, so that their mounts keep to a [memory budget](../mount-memory.md). |
| `DFS_READ_SOCKET_DIR` | none | A directory in which a chunkserver offers [local reads](paged-chunks.md#local-reads) to other containers of its machine. |
| `DFS_READ_SOCKET_HOST_DIR` | the same | The path at which the readers see that directory. |
| `DFS_POD_UID` | none | The Kubernetes pod whose [CPU weight](../kubernetes-nodes.md#cpu-and-memory) `dfs mount-service --container` raises. It must be the service's own. |
| `DFS_OWN_CGROUP` | none | `1` declares that a surviving mount has its container to itself, so it may turn off the [group OOM kill](../mount-memory.md#when-memory-runs-out), and serve a [block volume](block-volumes.md#memory) under a memory limit. |
| `DFS_ROTATED_LOG` | none | Set by dfs for a process whose log file it has opened, so that the process [rotates](counters.md#counters-that-roll-over) that file. |
| `DFS_KEY_FILE` | none | File that contains the key of an encrypted volume. |
| `DFS_KEY_COMMAND` | none | Command that prints the key. It runs without a shell. |
| `DFS_BACKUP_ENV_DIR` | none | A directory with one file for each further variable of commands and S3 targets, such as a [mounted Secret](../backup.md#backups-on-kubernetes). The environment takes precedence. |
| `DFS_BACKUP_TIMER` | `1`, but `0` in the image | `0` keeps `dfs backup add` and `adopt` from starting a [timer](../backup.md#what-runs-a-policy), like `--no-timer`. |
| `DFS_S3_INSTANCE_CREDENTIALS` | `0` | `1` lets [backups to S3](../backup.md#backing-up-to-s3) use the IAM role of the machine or pod if no access key is set. |
| `DFS_REQUIRE_ENCRYPTION` | `0` | `1` makes commands, mounts and the library refuse unencrypted volumes. |
| `DFS_INDEX_MEMORY` | `128M` | The option `index-memory` of a metadata daemon. On Kubernetes, set it in the chart value `metadata.env`. |
| `DFS_LOCAL_USERS` | none | Comma-separated users and `@groups` to trust on loopback connections, or `any`. See `local-users`. |
| `DFS_METRICS_PORT_OFFSET` | `0` | Added to the metrics port of a daemon. The unit of each [disk](../disks.md#files-and-limits) sets it. |
| `DFS_SURVIVE` | none | `1` is the same as `dfs mount --survive`, and `0` as `--no-survive`. |
| `DFS_FUSE_TRANSPORT` | `kernel` | The FUSE transport of a mount without a `transport` option. |
| `NODE_NAME` | the host name | The name of this machine. Clients use it to find nearby replicas, and `dfs csi` reports it. |
| `NO_COLOR` | not set | Disables colored output. |
| `DFS_DASHBOARD_URL` | `http://127.0.0.1:8480` | The address of the dashboard, like `--url` of `dfs dashboard` and `dfs dashboard login`. |
| `XDG_STATE_HOME` | `~/.local/state` | Its subdirectory `dfs` holds the files of a user's [backup timer](../backup.md#what-runs-a-policy). |
| `XDG_RUNTIME_DIR` | `~/.cache` | Its subdirectory `dfs` holds the PID files and logs of mounts if the cluster directory is not writable. |

### Variables of the systemd units

| Variable | File | Meaning |
|---|---|---|
| `DFS_DAEMON_OPTIONS` | `/etc/dfs/dfs.env` | Additional flags for both daemons. |
| `DFS_METADATA_OPTIONS`, `DFS_CHUNKSERVER_OPTIONS` | `/etc/dfs/dfs.env` | Additional flags for one daemon. |
| `DFS_S3_OPTIONS` | `/etc/dfs/dfs.env`, Compose | Additional flags for `dfs s3 serve`. |
| `DFS_KV_OPTIONS` | `/etc/dfs/dfs.env` | Additional flags for `dfs kv serve`. |
| `DFS_DASHBOARD_OPTIONS` | `/etc/dfs/dfs.env` | Additional flags for `dfs dashboard`. |
| `DFS_MOUNT_OPTIONS` | `/etc/dfs/mount-VOLUME.env` | Additional flags for `dfs mount`. |
| `DFS_MOUNT_FOLDER` | `/etc/dfs/mount-VOLUME.env` | The directory of the volume to mount, instead of its root. |

### Variables of scripts and builds

| Variable | Used by | Meaning |
|---|---|---|
| `DFS_PYTHON` | `deploy/quickstart.sh`, `tests/run.sh` | The interpreter for the virtual environment. |
| `DFS_DEMO_DIR` | `deploy/quickstart.sh` | The directory of the demo cluster. The default is `.demo` in the checkout. |
| `DFS_DEMO_SMALL` | `deploy/quickstart.sh` | `1` copies only a few megabytes. |
| `DFS_MOUNTS` | Docker Compose | The host directory for the mount. The default is `/mnt/dfs`. |
| `DFS_COMMIT` | package and image builds | The full commit hash to record when the source tree has no git data. |
"""
HEAD = ("Option", "Value", "Default", "Meaning")


def row(name, text, *, is_flag, choices, metavar, default=None, multiple=False):
    """One option."""
    if is_flag:
        value, default = "boolean", str(default is True).lower()
    else:
        value = ", ".join(f"`{x}`" for x in choices or [metavar])
    value = VALUES.get(name, f"list of {value}" if multiple else value)
    shown = DEFAULTS.get(name, f"`{default}`" if default else "none")
    return f"`{name}`", value, shown, text[0].upper() + text[1:].rstrip(".") + "."


def daemon_options():
    actions = {a.option_strings[0].removeprefix("--"): a for a in make_parser("metadata")._actions}
    for name in OPTIONS:
        a = actions[name]
        yield row(
            name,
            a.help,
            is_flag=a.nargs == 0,
            choices=a.choices,
            metavar=a.metavar,
            default=a.default,
        )


def mount_options():
    for o in MOUNT_OPTIONS:
        if o.in_config:
            kind = {"is_flag": o.is_switch, "choices": o.choices, "multiple": o.multiple}
            yield row(o.name, o.help, metavar=o.metavar, default=o.default, **kind)
    for name in mount_config.ENVIRONMENT:
        value, text = KEY_OPTIONS[name]
        yield f"`{name}`", value, "none", text


def sections():
    yield from (INTRODUCTION, fenced(EXAMPLE, "toml"))
    yield from (DAEMONS, table(HEAD, daemon_options()))
    yield from (MOUNTS, table(HEAD, mount_options()))
    yield VARIABLES

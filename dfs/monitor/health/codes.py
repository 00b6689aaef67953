"""The table of health check codes. Scripts and alert rules rely on them, so none is ever renamed.

The sections in docs/reference/health.md are generated from this table.
"""

from typing import NamedTuple

from dfs.errors import InvalidArgument
from dfs.monitor.report import Severity

OK, WARNING, ERROR = Severity


class CheckType(NamedTuple):
    """The meaning of a code. `guide` is the page of the manual with the procedure."""

    code: str
    severity: Severity
    summary: str
    explanation: str
    remedy: str
    guide: str = ""


_TYPES = (
    CheckType(
        "CLUSTER_UNREACHABLE",
        ERROR,
        "The cluster cannot be checked",
        "The cluster file is missing or unusable, the credential is refused, or no node answers"
        " and this machine has no copy of the cluster map.",
        "Run `dfs doctor` on this machine, and `dfs health` on a node.",
    ),
    CheckType(
        "NO_QUORUM",
        ERROR,
        "Too few nodes answer, so operations fail",
        "The cluster map or the journal of a volume has no majority, or too few chunkservers work"
        " for a write, even with stand-ins. A daemon whose disk has failed does not count."
        " Mounts wait, and other operations fail after their timeout. If the registry of volumes is"
        " affected, the checks of volumes and backups cannot be updated.",
        "Start the nodes, repair the network, or replace the failed disks.",
        "disaster-recovery.md",
    ),
    CheckType(
        "FORKED",
        ERROR,
        "Nodes hold conflicting acknowledged changes",
        "Two sets of nodes have continued a journal or the cluster map independently (split"
        " brain).",
        "Stop the writers, and choose one side as docs/disaster-recovery.md describes.",
        "disaster-recovery.md#a-forked-journal",
    ),
    CheckType(
        "DATA_LOST",
        ERROR,
        "File data has no intact replica",
        "No chunkserver has an intact replica of a chunk, so reads of that part of a file fail"
        " with EIO. A loss is noticed by a scrub, a failed read, `dfs fsck`, or the audit that"
        " follows every restart or failure of a chunkserver. The check names damaged snapshots as"
        " VOLUME@SNAPSHOT, and the files of up to 1,000 chunks for each volume.",
        "Restore the files from a backup, or delete them. `dfs fsck --lost` lists the damaged"
        " ranges.",
        "operations.md#checking-and-repairing-a-volume",
    ),
    CheckType(
        "DATA_UNAVAILABLE",
        ERROR,
        "Some data is only on nodes that do not answer",
        "The running daemons have no replica, or fewer than K fragments, of some data of a file or"
        " snapshot. Reads of that data fail until a daemon returns. Until a volume has been"
        " audited, the check judges by where its data should be.",
        "Start those daemons. Do not remove them from the cluster, or erase their disks.",
    ),
    CheckType(
        "DISK_FULL",
        ERROR,
        "A disk is full",
        "By default, a disk is full at 95 %. New data goes to other nodes if there are any, and"
        " otherwise writes fail with ENOSPC.",
        "These daemons accept only writes that free space: delete data or add capacity.",
        "operations.md#disk-space",
    ),
    CheckType(
        "BLOCK_VOLUME_WAITING",
        ERROR,
        "Writes to a block volume wait for space",
        "Full disks refuse the new data of a mounted block volume. Its file system would take an"
        " error for a broken disk, so its writes wait, and continue when there is space.",
        "Delete snapshots or data of other volumes, or add capacity. Leave the volume mounted.",
        "operations.md#disk-space",
    ),
    CheckType(
        "DISK_FAILED",
        ERROR,
        "A daemon cannot write to its disk",
        "A write or sync has failed, the file system has become read-only, or the daemon's probe"
        " of its disk has failed or taken over 20 s. The cluster treats the daemon as dead, but a"
        " chunkserver keeps serving the reads that it can.",
        "Read the kernel log of that machine, and repair or replace the disk.",
        "disks.md#replacing-a-failed-disk",
    ),
    CheckType(
        "QUORUM_PARTIAL",
        WARNING,
        "Some metadata partitions have no majority",
        "The journals of all volumes have majorities. However, requests for some keys of the"
        " key-value store fail, and so may the creation of a volume or a change of the cluster."
        " If the details name a closed zone, only `local-quorum` and `each-zone` fail.",
        "Start or replace the metadata nodes that are down, and stop no others.",
    ),
    CheckType(
        "NODE_DOWN",
        WARNING,
        "A daemon is not running",
        "Connections to a daemon are refused, or there is no route to its machine. The details"
        " say whether and when other nodes will re-create its replicas. With three nodes and three"
        " replicas, they cannot.",
        "Read its log, and start it. If its disk has failed, replace that disk.",
        "monitoring.md#following-the-advice",
    ),
    CheckType(
        "NODE_UNRESPONSIVE",
        WARNING,
        "A daemon does not answer in time",
        "A daemon has not answered within 2 s, or within 10 s if the others are slow too. It"
        " hangs or is overloaded, its machine is off, or the network drops the packets.",
        "Check the machine, its load and the network. Restart the daemon if it hangs.",
    ),
    CheckType(
        "NODE_STARVED",
        WARNING,
        "A daemon gets too little CPU time",
        "For 30 s, the timers of a metadata daemon have been late although it used under a fifth"
        " of a core. Most metadata daemons have no such delays. The daemon asks other replicas to"
        " lead its volumes.",
        "Check the daemon's CPU limit, and whether its machine is overloaded or swaps.",
    ),
    CheckType(
        "NODE_OUT",
        WARNING,
        "Other nodes have taken over the data of a node",
        "A node was down for longer than `dfs cluster set --out-after`. The cluster marks it in"
        " again once it has stayed up for a while.",
        "Start the node. If it will not return, run `dfs cluster node remove NAME`. For a failed"
        " disk, run `dfs node disk replace NAME` on its machine.",
        "operations.md",
    ),
    CheckType(
        "NETWORK_PARTITION",
        WARNING,
        "Running daemons cannot reach each other",
        "Two daemons both answer the health check, but one has had no contact with the other for"
        " 10 s, or only through third nodes. From inside one side of a partition, the other side"
        " appears as NODE_UNRESPONSIVE instead.",
        "Check the routes and firewalls between these machines.",
        "install.md#ports",
    ),
    CheckType(
        "LINK_DEGRADED",
        WARNING,
        "A link between nodes loses packets, is slow, or keeps failing",
        "The kernel's TCP counters of the last minute show one of three faults. The link lost 2 %"
        " more packets than its load explains. Or data repeatedly waited while the link carried"
        " under 12 Mbit/s. Or the link was silent for 2 s, for the third time in 5 minutes. The"
        " check names the machine's first node, or both ends if only one pair is affected. It needs"
        " Linux 4.19, and does not cover machines that are only clients. For daemons in"
        " containers, the load includes the traffic of all clients, but not of other containers.",
        "Check the cable, the switch port, and the speed and errors that `ethtool` shows. Check"
        " whether other traffic fills the network between these machines.",
        "sizing.md#network",
    ),
    CheckType(
        "DAEMON_STARTING",
        WARNING,
        "A daemon does not serve yet",
        "A metadata daemon recovers its data, and waits until a majority of the nodes has"
        " recorded its start.",
        "Wait, and start the other metadata daemons if they are down.",
    ),
    CheckType(
        "DAEMON_RESTARTED",
        WARNING,
        "A daemon was restarted after a storage fault",
        "A daemon exited because its store had failed. The check ends once the daemon has run for"
        " an hour.",
        "Read its log and the kernel log, and replace the disk if the fault recurs.",
    ),
    CheckType(
        "DAEMON_FAILING",
        WARNING,
        "A daemon runs but cannot do its work",
        "A daemon of another release reports a problem for which this release has no code.",
        "Check its disk and its log.",
    ),
    CheckType(
        "DISK_NEAR_FULL",
        WARNING,
        "A disk is nearly full",
        "By default, this begins at 85 %. After a small allowance, the key-value writes of users"
        " need a majority of metadata replicas below it. From 90 % on, the disk accepts no data"
        " from other nodes. When it refuses data, even the anchors of a history can expire.",
        "Delete data or add capacity. On a metadata node, `dfs kv list` shows what keys take. To"
        " keep a past state, run `dfs snapshot create --at TIME`.",
        "operations.md#disk-space",
    ),
    CheckType(
        "DISK_FILLING",
        WARNING,
        "A disk will be full soon",
        "Each daemon samples its free space for up to six hours. The check begins if a disk has"
        " grown steadily for at least ten minutes, and would be full within twelve times the"
        " observed period. A single burst of writes does not count.",
        "Find the writer with `dfs top`. Set a quota, delete data or add capacity.",
        "operations.md#disk-space",
    ),
    CheckType(
        "DISK_SLOW",
        WARNING,
        "A disk is much slower than the others",
        "In the last 15 s, a daemon's syncs took at least 0.25 s on average, and ten times the"
        " median of the other nodes. Without others to compare with, the limit is 5 s. An idle"
        " disk is not measured.",
        "Check its SMART data and what else uses it. Replace it if it stays slow.",
        "disks.md#replacing-a-failed-disk",
    ),
    CheckType(
        "DISK_CORRUPTING",
        WARNING,
        "A disk corrupts data again and again",
        "A chunkserver has found corrupt replicas in two scrub passes, or on days apart, within 90"
        " days. The check outlasts their repair and a restart, and ends with a new disk.",
        "Check its SMART data, its cables and the machine's memory. To replace it, stop its"
        " chunkserver, mount a new disk, and run `dfs node disk replace NAME`.",
        "disks.md#replacing-a-failed-disk",
    ),
    CheckType(
        "DISKS_UNEVEN",
        WARNING,
        "The weights of some disks do not match their sizes",
        "Small disks will be full while large ones have space. With weights by size, the cluster"
        " would hold at least 15 % more.",
        "Stage the proposed weights, run `dfs cluster plan`, and apply the change.",
        "disks.md#disks-of-different-sizes",
    ),
    CheckType(
        "DISK_MISPLACED",
        WARNING,
        "A disk is mounted at the path of another disk",
        "Its data is served, but by the unit of the other disk, so you could stop or pull the"
        " wrong one. `dfs node disk` refuses to run on that machine.",
        "Stop the chunkservers of these disks, mount each disk at its own path, and start them"
        " again. Name the disks by UUID in `/etc/fstab`.",
        "disks.md#correcting-mistakes",
    ),
    CheckType(
        "SCRUB_OFF",
        WARNING,
        "Scrubbing is switched off",
        "Nothing finds the corrupt replicas of data that is not read, until the last one fails.",
        "Run `dfs cluster set --scrub-period 7d`, or mute the check.",
        "disks.md#scrubbing",
    ),
    CheckType(
        "SELF_HEALING_OFF",
        WARNING,
        "Self-healing is switched off",
        "The cluster does not re-create the replicas of a node that is down.",
        "When the maintenance is over, run `dfs cluster set --out-after 15m`. Or mute the check.",
        "operations.md",
    ),
    CheckType(
        "SCRUB_OVERDUE",
        WARNING,
        "A disk has not been verified for too long",
        "A chunkserver has completed no scrub for two scrub periods, so corrupt replicas may go"
        " unnoticed. Its scrubber is paused, its disk is too slow or too busy for the period, it"
        " was down for long, or the period was just shortened.",
        "Check `dfs node workers NODE`, and resume a paused scrubber. If the disk cannot keep up,"
        " raise `dfs cluster set --scrub-period`.",
        "disks.md#scrubbing",
    ),
    CheckType(
        "REPLICA_CORRUPT",
        WARNING,
        "A node has corrupt replicas",
        "A checksum did not match. The node has quarantined the replica, and repairs it from"
        " other nodes.",
        "Wait for the repair. Replace the disk if this happens again. A metadata node reports a"
        " table until you delete its file `lsm/*.bad` and restart the node.",
    ),
    CheckType(
        "KEYS_DOUBTFUL",
        WARNING,
        "A node keeps values that may have been deleted",
        "The node was out of touch for more than a day, and has values that no replica knows."
        " Either they were deleted and their tombstones are purged, or they are writes that never"
        " reached a replica. Reads do not return them.",
        "List them with `dfs hints doubtful`. Then run `dfs hints restore` or `dfs hints discard`.",
        "kv.md#doubtful-values",
    ),
    CheckType(
        "DATA_UNCHECKED",
        WARNING,
        "It is not known yet whether all data exists",
        "A daemon has restarted, stopped or failed, or the map has changed, and these volumes have"
        " not been audited since. `dfs health` audits for up to 10 s. The cluster's `health` worker"
        " audits larger volumes in the background.",
        "Wait, and erase no disk meanwhile. `dfs node workers` shows whether `health` runs.",
        "monitoring.md#the-audit",
    ),
    CheckType(
        "HISTORY_DAMAGED",
        WARNING,
        "Data that no current file uses is lost",
        "The lost chunks belong to history or to deleted files. The check ends when"
        " garbage collection has removed them.",
        "Let the history expire or run `dfs history purge` for the damaged files.",
        "snapshots.md",
    ),
    CheckType(
        "HISTORY_AT_RISK",
        WARNING,
        "Restore points are about to expire early",
        "A disk is nearly full, or soon will be, and these restore points hold enough of it to"
        " change that. While the disk is filling, volumes that write heavily give up history at"
        " once, and the others within a minute. On a disk that does not grow, the restore points"
        " expire after 15 minutes, after one minute if it is 90 % full, and at once if it refuses"
        " writes. A volume's anchors stay until the disk refuses data, and are reported from 84 %"
        " on. If kubelet watches the disk, they stay until 82 %, and are reported from 77 % on."
        " These are the defaults, and other history that can expire first delays the report.",
        "Free space on that disk. To keep the restore points, run `dfs snapshot create --at TIME`"
        " or `dfs volume set --history-minimum`.",
        "snapshots.md#when-disks-fill-up",
    ),
    CheckType(
        "HISTORY_EXPIRED",
        WARNING,
        "Restore points have expired early",
        "A disk needed their space, so the history is thinner or shorter than its policy says."
        " History gives way before a growing disk is nearly full, so no disk check may be raised."
        " The check ends a day after the last such expiry, or four days after that of an anchor."
        " HISTORY_SHORT reports any gap that remains.",
        "Add capacity, or limit the busiest volumes with `dfs volume set --history-budget` or"
        " `--history`.",
        "snapshots.md#when-disks-fill-up",
    ),
    CheckType(
        "HISTORY_SHORT",
        WARNING,
        "A volume's history falls short of its policy",
        "Restore points that the policy still needs have expired, because the history exceeded its"
        " budget or a disk needed the space. A larger budget prevents new gaps, but brings nothing"
        " back. The check ends when the policy no longer covers the gaps.",
        "Raise the budget, add capacity, or shorten the policy. To accept the existing gaps, run"
        " `dfs health mute --for DURATION HISTORY_SHORT VOLUME`.",
        "snapshots.md",
    ),
    CheckType(
        "HISTORY_LARGE",
        WARNING,
        "A large history has no budget",
        "The volume or its source was created by release 0.5 or earlier, and its history holds more"
        " than the budget `auto` would allow. It can grow until a disk is short of space, and other"
        " volumes may then lose history too.",
        "Set the budget to `auto` or a size. To keep all of the history, set it to `none`.",
        "snapshots.md",
    ),
    CheckType(
        "RECOVERING",
        WARNING,
        "A daemon lacks replicas and is fetching them",
        "The audit has found that a running daemon lacks replicas or fragments, or a chunkserver"
        " has been catching up since its start or for over a minute. Up to 32 missing copies are"
        " normal after recent writes, provided that the data can still lose another copy."
        " A metadata node also counts from a minute after it starts or gains partitions, until"
        " `anti-entropy` has compared its data with every running peer. It always counts while it"
        " refuses partitions, after it has missed a change of members or lost data to corruption."
        " A majority of the replicas normally ends that. The node waits for a replica that is down"
        " only if that replica may have the last copy of a write, or may be the only one to know"
        " whether an old value was deleted. `dfs cluster node remove --lost` gives that replica"
        " up, after which such a write is lost and such a value may return. If the cluster cannot"
        " spare a node, apply `dfs cluster node replace` first. `dfs node ok-to-stop` does not"
        " count on a node that refuses partitions.",
        "Stop no other node until this ends. `dfs node workers` shows errors.",
    ),
    CheckType(
        "ERASURE_DEGRADED",
        WARNING,
        "Erasure-coded data lacks fragments",
        "A chunkserver with fragments of this scheme is down, or its fragments are still being"
        " rebuilt on other servers. The data is readable, but reads are slower. The details say"
        " how many more chunkservers may fail.",
        "Start or replace the chunkservers that are down. Stop no other node until this ends.",
    ),
    CheckType(
        "REDUNDANCY_REDUCED",
        WARNING,
        "The cluster's layout protects less than it should",
        "The cluster has too few nodes for its replication factor, because it has not grown to"
        " three hosts yet or went through a forced recovery. Or replicas share a host, because"
        " there are too few hosts or the nodes of one host are in different zones. Or the"
        " cluster has too few hosts for erasure-coded data that it has recovered or received.",
        "Add nodes on other hosts with `dfs cluster node add`, or correct the zones.",
        "operations.md",
    ),
    CheckType(
        "TOO_FEW_COPIES",
        WARNING,
        "Data has fewer copies than the cluster could keep",
        "The cluster has gained hosts without raising its replication factor, as releases before"
        " 0.8 did, or it has gained only chunkservers or disks. One failed host or disk makes the"
        " named data unavailable, and can lose it.",
        "Run the commands in the details, which also copy the existing data. Mute the check if you"
        " want that few copies.",
        "operations.md#growing-to-three-copies",
    ),
    CheckType(
        "CHANGE_STUCK",
        WARNING,
        "A change of the cluster makes no progress",
        "A change has stayed in the same phase for ten minutes, and no data has moved in the last"
        " two.",
        "Start or remove the node that it waits for, or free space there.",
        "operations.md",
    ),
    CheckType(
        "MAP_BEHIND",
        WARNING,
        "A daemon has an outdated cluster map",
        "A daemon has known of a newer map for 30 s and cannot fetch it.",
        "Check its connections to the metadata nodes.",
    ),
    CheckType(
        "WORKER_FAILED",
        WARNING,
        "A background task keeps failing",
        "A task such as repair or compaction has failed ten times in a row for a local reason.",
        "Run `dfs node workers`, and read the daemon's log.",
    ),
    CheckType(
        "WORKER_PAUSED",
        WARNING,
        "A background task is paused",
        "An operator has paused a task. It stays paused until it is resumed or the daemon"
        " restarts.",
        "Run `dfs node workers NODE --resume TASK`.",
    ),
    CheckType(
        "GC_PAUSED",
        WARNING,
        "Garbage collection is paused",
        "An operator has run `dfs gc pause`. Deleted data keeps its space, so the disks can fill"
        " up.",
        "Run `dfs gc resume`.",
    ),
    CheckType(
        "GC_HELD_UP",
        WARNING,
        "Garbage collection is held up",
        "For an hour, every cycle has had to skip some of its work, so deleted data may keep"
        " using space.",
        "Run `dfs gc status`, and remove the cause that it names.",
    ),
    CheckType(
        "CLOCK_SKEW",
        WARNING,
        "A node's clock is wrong",
        "A node's clock differs by more than 5 s from the median of all nodes and the checking"
        " machine. Or the time of most nodes has gone back. Consistency does not depend on"
        " clocks, but timestamps do.",
        "Run NTP on that machine.",
        "install.md#clocks",
    ),
    CheckType(
        "AUTHENTICATION_OFF",
        WARNING,
        "Any client on the network has full access",
        "A daemon listens on a network address and accepts connections without a credential.",
        "Run `dfs cluster secure`, then again with --finish.",
        "security.md",
    ),
    CheckType(
        "ROTATION_UNFINISHED",
        WARNING,
        "An old credential is still valid",
        "A rotation of a credential was begun with --keep-old or was interrupted.",
        "Distribute the new file, and finish the rotation. If it has leaked, rotate with --force.",
        "security.md",
    ),
    CheckType(
        "AUDIT_LOG_FAILING",
        WARNING,
        "A daemon cannot write its audit log",
        "The daemon still accepts changes, and writes their lines to its own log instead. The check"
        " ends when the file takes a line again.",
        "Free space on the disk of the audit log, or correct the file's permissions.",
        "reference/audit-log.md",
    ),
    CheckType(
        "VERSION_MIXED",
        WARNING,
        "Daemons run different versions",
        "This is expected during a rolling upgrade. Daemons of release 0.2 and older report too"
        " little for several other checks.",
        "Finish the upgrade: `dfs cluster upgrade --dry-run` shows the next step.",
        "upgrading.md",
    ),
    CheckType(
        "UPGRADE_UNFINISHED",
        WARNING,
        "An upgrade is not finished",
        "The cluster does not use the newest format, or a connected client runs an earlier release"
        " than a metadata node. Some features and guarantees need both.",
        "Upgrade the clients. When you are sure that you will not downgrade, run `dfs cluster"
        " upgrade`.",
        "upgrading.md",
    ),
    CheckType(
        "MOUNT_FENCED",
        WARNING,
        "A mount no longer works for its programs",
        "A mount is fenced if it was cut off or suspended for over 15 s, and another client changed"
        " the same files or took one of its locks. It has then saved any unsynced files in"
        " /lost+found of the volume. A forced rollback also fences mounts, which then save nothing."
        " The check ends when the mount is replaced or unmounted. Under Docker and Kubernetes, the"
        " check covers every container whose mount is fenced, dead or refused, or was replaced"
        " while the container had open files or a working directory in it. It names the pod, and"
        " ends when the container stops. A mount that only waits for the cluster is not reported."
        " If systemd has restarted a mount, the check names a program that still uses the old one.",
        "Restart the containers; on Kubernetes, failover does that if it is on. For other mounts,"
        " stop the programs, run `dfs mount` again on that machine, and start them. Then look for"
        " saved files in /lost+found.",
        "troubleshooting.md#a-fenced-mount",
    ),
    CheckType(
        "BLOCK_VOLUME_SILENT",
        WARNING,
        "The mount of a block volume is out of contact",
        "The leader has accepted no request of the mount for 15 s. Its user has lost the grant or"
        " the credential, or its machine is down or cut off. Its I/O waits, and after five minutes"
        " of refusals its device fails for good.",
        "See the mount's log and `dfs user list`, and restore the grant or the network. If the"
        " mount is gone, mount the volume again, or end its session with `dfs client evict`.",
        "reference/block-volumes.md#outages-and-fences",
    ),
    CheckType(
        "MOUNT_CONFLICT",
        WARNING,
        "A mount has lost changes or locks to another client",
        "A mount with `--after-conflict reopen` had the conflict that fences other mounts. It still"
        " works, but the files that were open fail with EIO. The check ends after an hour, or with"
        " the mount.",
        "Restart the programs that had files open, and look for saved files in /lost+found.",
        "troubleshooting.md#a-fenced-mount",
    ),
    CheckType(
        "CLIENT_OLD",
        WARNING,
        "A client runs an older release",
        "A client of release 0.2 or older keeps the volume's other mounts from getting write"
        " leases. A writer of release 0.1 also blocks garbage collection.",
        "Upgrade dfs on that machine, and mount the volume again.",
        "upgrading.md",
    ),
    CheckType(
        "QUOTA_REACHED",
        WARNING,
        "A volume has reached its quota",
        "A volume uses 99 % of its quota of bytes or files, or over 90 % with less than 1 MiB"
        " left. Writes that do not fit fail with EDQUOT. For a block volume, this concerns its"
        " file system while that is mounted for writing, and the error is ENOSPC.",
        "Delete files, or raise the quota with `dfs volume set`.",
        "volumes.md",
    ),
    CheckType(
        "DIRECTORY_FULL",
        WARNING,
        "A directory is close to its quota, or has reached it",
        "A directory uses 90 % of its quota of bytes or files. Writes that do not fit fail with"
        " EDQUOT.",
        "Delete files, or raise the quota with `dfs quota set`.",
        "directory-quotas.md",
    ),
    CheckType(
        "DIRECTORY_SUMS_STALE",
        WARNING,
        "The usage of directories with quotas is out of date",
        "The sums of a volume's directories cannot be read, or are more than five minutes old."
        " Clients do not see each other's growth, so directories can exceed their quotas.",
        "Remove the cause that the check names. Counting a large volume for the first time on a"
        " node needs no action.",
        "directory-quotas.md",
    ),
    CheckType(
        "KEYSPACE_FULL",
        WARNING,
        "A keyspace is close to its quota, or has reached it",
        "A keyspace uses 90 % of its quota. Writes that do not fit fail with `QuotaExceeded`. A"
        " strict keyspace raises the checks of its volume instead.",
        "Delete keys, or raise the quota with `dfs kv set`.",
        "kv.md#quotas",
    ),
    CheckType(
        "KEYSPACE_UNUSABLE",
        WARNING,
        "A keyspace refuses all requests",
        "`dfs kv create` or `dfs kv drop` is running or was interrupted, or the volume of a strict"
        " keyspace was deleted.",
        "Restore the missing volume, or run `dfs kv drop`.",
        "kv.md#managing-keyspaces",
    ),
    CheckType(
        "QUOTA_NEAR",
        WARNING,
        "A volume is close to its quota",
        "A volume uses 90 % of its quota of bytes or files, or a mounted block volume uses 90 % of"
        " its file system.",
        "Delete files, or raise the quota with `dfs volume set`.",
        "volumes.md",
    ),
    CheckType(
        "VOLUME_LEFT_BEHIND",
        WARNING,
        "The volume of a deleted claim still holds its files",
        "The CSI driver keeps a deleted volume as `csi-deleted-ID` until it deletes the last"
        " snapshot. This volume has none. Release 0.5 or earlier deleted the claim and its snapshot"
        " at the same time, an operator deleted the snapshot, or a deletion has not finished yet.",
        "Delete the volume with `dfs volume delete`.",
    ),
    CheckType(
        "SETTING_INVALID",
        WARNING,
        "A setting of a volume is not in effect",
        "A program has stored an invalid setting. An invalid quota is not enforced. With an invalid"
        " retention policy, restore points are neither created nor expired.",
        "Set a valid value with `dfs volume set`. Encryption cannot be added later: copy the files"
        " to a volume that was created with `--encrypt`.",
        "reference/volume-settings.md",
    ),
    CheckType(
        "LIMIT_NEAR",
        WARNING,
        "A limit is nearly used up",
        "80 % are used of a node's session IDs or records of deleted volumes, of a volume's open"
        " sessions, snapshots or starts of site workers, or of the cluster's node numbers or map"
        " changes. At the limit, requests for more are refused; sites only become slower."
        " The same warning covers a metadata node's index memory, beyond which lookups become"
        " slow, and the tree nodes that it holds for nodes that are down. It also covers each"
        " daemon's open files and memory, and the number of disks for which dfs is designed.",
        "For index memory or open files, raise `index-memory` or `LimitNOFILE`. For a daemon's"
        " memory, raise its cgroup's limit or free memory on its machine. Otherwise,"
        " replace the node, unmount clients, delete snapshots, link the sites anew or move to a new"
        " cluster, as docs/reference/counters.md describes.",
        "reference/counters.md#limits-with-a-warning",
    ),
    CheckType(
        "REPLICATION_FAILED",
        WARNING,
        "Replication with a mirror or site fails",
        "A link reports an error or is paused in the other cluster, and its lag is unknown or"
        " over 60 s. A new link is in this state for a few seconds. Replication continues by"
        " itself once the cause is gone.",
        "Run `dfs mirror status` or `dfs site status`, and check the other cluster.",
        "sites.md#failures",
    ),
    CheckType(
        "REPLICATION_LAG",
        WARNING,
        "A mirror or site is behind",
        "One side of a link may lack changes that are over 60 s old. This includes the first copy"
        " of a volume, and a paused link.",
        "Resume the link if it is paused. Otherwise compare the write rate with the network's"
        " bandwidth.",
        "sites.md#failures",
    ),
    CheckType(
        "SITE_CONFLICTS",
        WARNING,
        "Sites have changed files concurrently",
        "The volume keeps both versions of these files until you choose one.",
        "List and resolve them with `dfs conflicts VOLUME`.",
        "sites.md",
    ),
    CheckType(
        "BACKUP_FAILED",
        WARNING,
        "The last run of a backup policy failed",
        "The details have the error, or the files that a partial backup lacks. Every `dfs backup"
        " run` tries again, and the check ends with the first success.",
        "Remove the cause, and run `dfs backup run`.",
        "backup.md",
    ),
    CheckType(
        "BACKUP_DAMAGED",
        WARNING,
        "Stored backups have decayed",
        "A run or a check has found damage in the target, or a scheduled check cannot read the"
        " target. A restore from damaged backups may lack files, and no run builds on them. The"
        " warning ends when they have expired, or pass `dfs backup check POLICY`.",
        "Check the target's storage. `dfs backup list POLICY` shows the damaged backups.",
        "backup.md#checking-stored-backups",
    ),
    CheckType(
        "BACKUP_LATE",
        WARNING,
        "A scheduled backup is overdue",
        "A backup has been due for longer than the policy's grace period, or nothing has tried"
        " to run a new policy for 15 minutes.",
        "Check the timer or pod that calls `dfs backup run`. `dfs backup add --replace` starts a"
        " timer on its machine.",
        "backup.md",
    ),
    CheckType(
        "CHECK_INCOMPLETE",
        WARNING,
        "Some health checks could not run",
        "A request for the state of volumes, backups or mutes has failed, and no failed node"
        " explains it.",
        "Try again. If it persists, read the logs of the metadata daemons.",
    ),
    CheckType(
        "HISTORY_NO_BUDGET",
        OK,
        "A volume's history has no budget yet",
        "The volume or its source was created by release 0.5 or earlier. An upgrade sets no budget,"
        " because that could expire restore points. This note becomes the warning HISTORY_LARGE"
        " when the history exceeds what `auto` would allow.",
        "Set the budget to `auto` or a size. To keep all of the history, set it to `none`.",
        "snapshots.md",
    ),
    CheckType(
        "CLAIMS_EXCEED_DISKS",
        OK,
        "The claims promise more space than the disks have",
        "The size of a Kubernetes claim is a quota, and reserves no space. If all claims filled up,"
        " writes would fail with ENOSPC first. History and other volumes need further space. The"
        " check also names each claim that is larger than the whole cluster.",
        "Add capacity before the claims fill up.",
        "kubernetes-volumes.md#capacity",
    ),
    CheckType(
        "CHECK_LIMITED",
        OK,
        "Only the basic checks of nodes and disks have run",
        "The other checks need operator access, and daemons of release 0.3 or later.",
        "Use an operator's cluster file, and upgrade older daemons.",
    ),
)
CODES = {entry.code: entry for entry in _TYPES}


def find_code(text: str) -> CheckType:
    """Look up a code in any letter case; raises `InvalidArgument`."""
    if text.upper() not in CODES:
        raise InvalidArgument(
            f"{text!r} is not the code of a health check; `dfs health explain` lists the codes"
        )
    return CODES[text.upper()]

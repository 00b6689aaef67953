"""The table of all RPC methods: their senders, arguments and results.

Arguments and results are tuples of `dfs.base.codec` values. A method may only be extended by appending
optional arguments; a change of meaning needs a new name.

`python -m dfs.wire.catalogue` generates docs/reference/rpc.md from this table.
"""

import sys
import textwrap
from pathlib import Path

from dfs.wire.arguments import (
    BYTES,
    FLAG,
    OPTIONS,
    SECONDS,
    ArgumentType,
    CallerRole,
    RpcMethod,
    blob,
    checker,
    counts,
    many,
    number,
    one_of,
    or_none,
    text,
)

ANYBODY, NODE, OPERATOR, PROGRAM = (
    CallerRole.ANYBODY,
    CallerRole.NODE,
    CallerRole.OPERATOR,
    CallerRole.PROGRAM,
)
STRANGER, FORMER = CallerRole.STRANGER, CallerRole.FORMER

HASH, ID = blob(32), blob(16)
PAIR = ArgumentType(
    "a volume id and text", lambda v: v.__class__ is tuple and [*map(type, v)] == [bytes, str]
)
POINT = ArgumentType(
    "(run, nonce, position)",
    lambda v: v.__class__ is tuple and [*map(type, v)] == [int, bytes, int],
)
FORK = ArgumentType(
    "a fork", lambda v: v.__class__ is tuple and [*map(type, v)] == [bytes, int, int]
)
COUNT, INT = number(), number(-(1 << 63))
NONCES = ArgumentType(
    "a tuple of up to 16 nonces",
    lambda v: v.__class__ is tuple and len(v) <= 16 and all(map(ID.test, v)),
)
_VOLUME = ("volume", ID)
_VOLUMES = ("volumes", many("volume ids", ID))
_SID = ("sid", COUNT)
_ECHO = ArgumentType(
    "a tuple of 0, 2 or at least 4 integers",
    lambda v: v.__class__ is tuple and len(v) not in (1, 3) and all(map(COUNT.test, v)),
)
_HOPS = ("hops", COUNT)  # replicas that forwarded the request
_FROM = ("from_node", COUNT)
_TABLE = ("table", COUNT)  # 0 KV entries, 1 blobs
_SPACE = ("space", COUNT)
_OPTIONS = ("options", OPTIONS)
_CHUNK = ("chunk_id", HASH)
_CHUNKS = ("chunk_ids", many("chunk ids", HASH))

ROOMS = {
    "Every daemon": "",
    "Cluster map and life of nodes": "See [cluster maps](../../metadata/maps/README.md). If the header of a request has a newer epoch, the "
    "node fetches that map before it replies.",
    "Admission": "Metadata nodes issue credentials through these methods; see [Security](../security.md).",
    "Blobs": "Metadata nodes store blobs, which are immutable and named by their hash.",
    "Journals": "Metadata nodes replicate journals through these methods; see "
    "[journals](../../metadata/journal/README.md).",
    "Registers": "A register is an entry of the key-value store. Its [design note](../../metadata/kv/README.md) "
    'defines the consistency levels. Errors of `kv.*`: NoQuorum (details: wanted, {node: "ok" or the '
    "reason}), TooManySiblings, DiskFull, QuotaExceeded, WrongKeyspace, Busy.",
    "Volumes": "Any replica of a volume accepts these requests. A follower forwards them to the leader (`owner`) and "
    "increments `hops`. While a session holds the write lease (`delegation`), `vol.sync` and other sessions' "
    "`vol.open`, `vol.commit` and `vol.watch` make the leader recall it. Those requests wait for up to a "
    "second and then fail with Busy, and the client retries. See [the leader's design "
    "note](../../metadata/leader/README.md).",
    "Intents": "The members of a volume's journal serve these methods; see [the intent "
    "log](../../metadata/intents/README.md).",
    "Collection": "These methods belong to [garbage collection](../../metadata/gc/README.md).",
    "Geo-replication": "Metadata nodes serve these methods for [mirrors and sites](../../dfs/geo/README.md).",
    "Synchronisation": "Metadata nodes use these methods for [anti-entropy](../../metadata/sync/README.md). The header carries "
    "the map epoch. For registers, both nodes must be replicas of the partitions in the receiver's map. "
    "Errors: NotHome, StaleEpoch.",
    "Chunks": "Chunkservers serve these methods. An encoded chunk is a header and the stored blocks; see "
    "`dfs.chunks.format`.",
}

METHODS: dict[str, dict[str, RpcMethod]] = {
    "Every daemon": {
        "ping": RpcMethod(ANYBODY | FORMER, (), "(role, number, node_id, map_epoch)"),
        "map.get": RpcMethod(
            ANYBODY | FORMER,
            (("epoch", COUNT),),
            "(map,)",
            "Returns the map of `epoch`; 0, the default, means the newest. Metadata nodes also keep some older maps. "
            "Errors: NotFound.",
            needed=0,
        ),
        "node.status": RpcMethod(
            ANYBODY,
            (),
            "({name: value},)",
            'Always present: role ("metadata" or "chunkserver"), number, name and map_epoch.\n'
            "General fields: uptime (seconds), version, commit, metrics (HOST:PORT), unhealthy (why the daemon cannot "
            "work), errors ((text, count), ...) for the operator, and workers ((name, state, progress, last error), "
            "...).\n"
            "Fields for health checks: time_ns, problems ((code, text), ...), exit_reason, unreachable ((number, role, "
            "gossip status, seconds), ...), and those of `dfs.daemon.trends`. Metadata nodes add gc_held_up (seconds, "
            "reason), old_clients ((name, host, volumes), ...) and checks_since ({code: Unix time}). Chunkservers add run (the ID of the process), repair_rate, fragments_foreign, fragments_waiting, fragments_unobtainable, lost_ids, corrupt (replicas that await "
            "repair) and unavailable (chunks, the unresponsive servers that may have them).\n"
            'Disk fields: disk_total, disk_free, disk_room and used (bytes), disk_path, and disk_level ("ok", "near", '
            '"backfill" or "full"; see `dfs.base.disk_limits`).\n'
            "Metadata nodes add volumes ((volume, seq, owner), ...), forks ((volume, node, node), ...) and "
            "needs_nodes (how many metadata nodes must run before this one serves requests). While a node is down, "
            "the node that marks nodes out adds redundancy: out_after, away ((number, role, seconds), ...), back (the "
            "same, with the seconds until the node is marked in) and waits (the reasons that prevent marking it out).\n"
            "Chunkservers add chunks, chunk_bytes, quarantined, lost (chunks without an intact replica on any "
            "server), to_move (misplaced chunks), single (misplaced chunks with replication factor 1, which would be "
            "lost with this server) and incomplete (incoming partitions that still lack chunks).",
        ),
        "node.space": RpcMethod(
            ANYBODY,
            (),
            "({name: value},)",
            "Returns only the fields of `node.status` that describe free space. This method is polled, so "
            "the size and cost of the reply do not depend on the number of volumes. Older daemons reply with "
            "UnknownMethod.\n"
            "All daemons return disk_total, disk_free, disk_room, disk_level, disk_limits, disk_path and compacting. Chunkservers add used. "
            "Metadata nodes add time_ns, refused, journals_full, and the garbage collector's gives_back, searched, freed_in and reclaimable; see "
            "`dfs.client.capacity`.",
        ),
        "node.survey": RpcMethod(
            ANYBODY,
            (("max_age_ms", COUNT),),
            "(map_epoch, age, ((role, number, {name: value}), ...), ((role, number), ...))",
            "A metadata node returns the `node.space` of all daemons, from a survey that began at most `max_age_ms` "
            "before the request and ended `age` seconds ago. Chunkservers with ample space are added up under the "
            "number -1. The last field names the daemons that did not answer, which the client then asks itself.",
        ),
        "node.workers": RpcMethod(
            ANYBODY,
            (),
            "(({name: value}, ...),)",
            "Returns the state of the background workers; see `dfs.daemon.workers.STATUS`.",
        ),
        "node.metrics": RpcMethod(
            OPERATOR,
            (("names", many("metric names", text())),),
            "(run, uptime, cpu_seconds, {name: (type, help, ((suffix, labels, value), ...))})",
            "Returns the daemon's metrics, or only those in `names`. Names lack the prefix `dfs_` and the suffix. "
            "`run` changes when the daemon restarts. Older nodes reply with UnknownMethod.",
            needed=0,
        ),
        "node.steer": RpcMethod(
            OPERATOR,
            (("worker", text()), ("action", one_of("run", "pause", "resume"))),
            "({name: value},)",
            "Runs, pauses or resumes a worker, and returns its new state. Errors: NotFound.",
        ),
        "node.logging": RpcMethod(
            OPERATOR,
            (("level", one_of("debug", "info", "warning", "error", "default")), ("seconds", SECONDS)),
            "()",
            "Sets the log level of the daemon and its child processes, for at most a day.",
        ),
        "node.clients": RpcMethod(
            OPERATOR,
            (),
            "(((name, host, requests, bytes received, bytes sent, ((volume, requests), ...)), ...),)",
            "Returns the totals of each connected or recently disconnected client.",
        ),
        "node.mounted": RpcMethod(
            NODE,
            (("machine", text(255)),),
            "(connected,)",
            "Says whether a mount process of that machine is connected. See `dfs.daemon.stopping`.",
        ),
        "health.report": RpcMethod(
            NODE,
            (("since", OPTIONS),),
            "()",
            "The process that logs the health checks tells its node the Unix time at which each raised check began.",
            data="the results of its audits",
        ),
        "health.audits": RpcMethod(
            OPERATOR,
            (),
            "() and the data of the last `health.report`",
        ),
        "node.fault": RpcMethod(
            NODE,
            (("number", COUNT), ("role", text()), ("fault", text())),
            "()",
            "A daemon reports that its disk hangs or fails. `node.status` repeats this until the daemon is back.",
        ),
        "node.members": RpcMethod(
            ANYBODY,
            (),
            "(({name: value}, ...),)",
            "Returns this daemon's view of which members are alive.",
        ),
    },
    "Cluster map and life of nodes": {
        "map.propose": RpcMethod(
            OPERATOR | NODE,
            (("epoch", COUNT), ("map", BYTES), ("note", text()), ("told", COUNT)),
            "(epoch,)",
            "Proposes the map that follows `epoch`. Idempotent. With `told` = 1 the receiver does not forward the "
            "request. Errors: StaleEpoch (with the newest map), NoQuorum, NotHome, Busy (a running node that the map "
            "drops has KV entries to hand over).",
            needed=2,
        ),
        "map.history": RpcMethod(
            ANYBODY,
            (),
            "(((epoch, digest, stamp_ns, note), ...),)",
            "Lists the maps that this node still stores.",
        ),
        "map.progress": RpcMethod(NODE, (), "fields of `dfs.cluster.changes.joint_quorum.MetadataProgress`"),
        "map.waiting": RpcMethod(
            ANYBODY, (), "(epoch, (metadata_phase, chunk_phase), (reason, ...), drives)"
        ),
        "node.boot": RpcMethod(
            NODE,
            (("number", COUNT), ("node_id", BYTES), ("boot", COUNT), ("nonce", BYTES),
             ("role", one_of("metadata", "chunk"))),
            "(boot, nonce)",
            "Durably records a node's boot counter, and returns the highest one seen. Errors: ConfigError (the node "
            "ID was removed).",
            needed=4,
        ),
        "node.lineage": RpcMethod(
            NODE,
            (_FROM, ("to_node", COUNT), ("point", POINT), ("checked", POINT), ("yours", POINT),
             ("forks", many("forks (volume, node, node)", FORK))),
            "(point, forks)",
            "Reports the end of the sender's journal log, and returns the position stored for the sender. A stored "
            "position from another run is replaced only if it equals `checked`. `yours` is the position that the "
            "sender has stored for the receiver.",
        ),
        "node.lsm": RpcMethod(
            ANYBODY,
            (),
            "({name: value},)",
            "Describes the levels of the metadata store, for `dfs kv lsm`.",
        ),
    },
    "Admission": {
        "auth.authority": RpcMethod(
            ANYBODY | STRANGER,
            (),
            "(certificate,)",
            'Returns the PEM certificate of the cluster\'s certificate authority (CA), or b"" if there is none. A '
            "joining machine compares it with its invitation.",
        ),
        "auth.invite": RpcMethod(
            OPERATOR | NODE,
            (("node_id", ID), ("seconds", SECONDS)),
            "(token,)",
            "Returns a token for joining as that node. It is valid once, at this metadata node only, until `seconds` "
            "have passed or the daemon restarts.",
        ),
        "auth.key": RpcMethod(
            OPERATOR,
            (),
            "(public_key,)",
            "Generates a key pair in a daemon without a credential, and returns the public key (DER). Chunkservers "
            "serve it too. Errors: AlreadyExists.",
        ),
        "auth.adopt": RpcMethod(
            OPERATOR,
            (("certificates", BYTES),),
            "()",
            "Installs the certificates for the key from `auth.key`. The daemon restarts with them, and still accepts "
            "plain connections. Chunkservers serve it too.",
        ),
        "auth.keep": RpcMethod(
            OPERATOR,
            (("authority", BYTES),),
            "()",
            "Stores the key and certificate of the CA (PEM).",
        ),
        "auth.plain": RpcMethod(
            OPERATOR,
            (),
            "((peer, ...),)",
            "Lists the peers on other machines that are connected without a credential. Chunkservers serve it too.",
        ),
        "auth.outdated": RpcMethod(
            OPERATOR,
            (("kind", text(200)), ("name", text(200))),
            "((peer, ...),)",
            "Lists and disconnects the peers that have another valid credential of this operator or user identity. "
            "They read their credential files again when they reconnect. Chunkservers serve it too.",
        ),
        "auth.strict": RpcMethod(
            OPERATOR,
            (),
            "()",
            "The daemon restarts, and then accepts plain connections only from its own machine. Chunkservers serve it "
            "too.",
        ),
        "auth.certify": RpcMethod(
            OPERATOR,
            (("name", text(256)), ("public_key", BYTES)),
            "(certificates,)",
            "Issues PEM certificates for a user's public key (DER). `name` is the credential's NAME/ID.",
        ),
        "auth.operator": RpcMethod(
            OPERATOR,
            (("id", ID), ("public_key", BYTES)),
            "(certificates,)",
            "Issues PEM certificates for an operator's public key (DER). They become valid when the cluster map lists "
            "that ID.",
        ),
        "auth.volumes": RpcMethod(
            ANYBODY,
            (),
            "(((name, volume, writes), ...) or None,)",
            "Returns the grants of the calling user. None means unrestricted access.",
        ),
        "auth.ticket": RpcMethod(
            ANYBODY,
            (),
            "(token,)",
            "Returns a token that proves the caller's identity to a dashboard. It is valid once, at this metadata "
            "node only, for ten minutes or until the daemon restarts.",
        ),
        "auth.redeem": RpcMethod(
            OPERATOR,
            (("token", BYTES),),
            "(identity,)",
            "Uses up a token of `auth.ticket` and returns its holder, such as `user NAME/ID`. Raises `NotFound`.",
        ),
        "auth.join": RpcMethod(
            ANYBODY | STRANGER,
            (("token", BYTES), ("public_key", BYTES)),
            "(certificates, authority)",
            "Issues PEM certificates for the public key (DER) of an invited node. `authority` is the key of the CA "
            'for a metadata node, and b"" otherwise. Errors: Forbidden.',
        ),
    },
    "Blobs": {
        "blob.put": RpcMethod(
            ANYBODY,
            (("blobs", many("(hash, length)")),),
            "(durable_count,)",
            "Verifies the blobs and syncs them in a group commit. Errors: Corrupt, DiskFull, StaleEpoch.",
            data="the concatenated blobs",
        ),
        "blob.hold": RpcMethod(
            ANYBODY,
            (("blobs", many("(hash, length)")),),
            "(durable_count,)",
            "Like `blob.put`, for a sloppy quorum: the node also stores hints, and later writes the blobs to their "
            "replicas. Errors: Busy, Corrupt, DiskFull, and StaleEpoch for any older map.",
            data="the concatenated blobs",
        ),
        "blob.get": RpcMethod(
            ANYBODY, (("hashes", many("hashes", HASH)),), "((length or -1, ...),) and the concatenated blobs that were found"
        ),
        "blob.has": RpcMethod(ANYBODY, (("hashes", many("hashes", HASH)),), "((bool, ...),)"),
        "blob.arrived": RpcMethod(
            NODE,
            (("cursor", BYTES), ("round", COUNT), ("limit", COUNT)),
            "(cursor, ((hash, 0), ...))",
            "Lists, for the collector, the blobs stored after `cursor` and up to GC cycle `round`. An empty list "
            'marks the end. Passing a cursor confirms that everything before it has been processed. With b"" or a '
            "cursor from another run of the node, the list covers all stored blobs.",
        ),
        "blob.delete": RpcMethod(
            NODE,
            (("hashes", many("hashes", HASH)), ("before", COUNT)),
            "((hash, ...),)",
            "Deletes blobs that the collector found unreferenced. Returns those that stay because they were written "
            "again in GC cycle `before` or later.",
        ),
    },
    "Journals": {
        "jrnl": RpcMethod(
            NODE,
            (_VOLUME, _FROM, ("message", many("fields"))),
            "",
            "Carries one message of `dfs.metadata.journal.replica`.",
        ),
        "jrnl.genesis": RpcMethod(
            ANYBODY,
            (_VOLUME, ("entry", BYTES)),
            "(seq,)",
            "Writes the first entry of a journal. Idempotent, and allowed only while the volume's state in the "
            "registry is `creating`. Errors: AlreadyExists, VolumeDeleted.",
        ),
        "jrnl.status": RpcMethod(ANYBODY, (_VOLUME,), "({name: value},)", "Errors: NotFound, VolumeDeleted."),
        "jrnl.volumes": RpcMethod(
            NODE,
            (),
            "((volume, ...),)",
            "Lists the volumes that have a replica on this node, including empty replicas.",
        ),
        "jrnl.forget": RpcMethod(
            NODE,
            (_VOLUMES,),
            "()",
            "Permanently discards all but the end marker of these volumes. The sender knows from a journal, or from a "
            "node that already discarded it, that they have ended and have no name. It is also sent as a one-way "
            "reply to a `jrnl` message about a discarded volume.",
        ),
    },
    "Registers": {
        "kv.get": RpcMethod(
            ANYBODY, (_SPACE, ("key", BYTES), _OPTIONS, ("forwarded", FLAG)), "(values, context, info)",
            "If several calls wrote equal values, `calls` in `info` has (position in `values`, expiry) for each call.",
            needed=3,
        ),
        "kv.put": RpcMethod(
            ANYBODY,
            (_SPACE, ("key", BYTES), ("value", or_none(BYTES)), ("context", or_none(BYTES)), _OPTIONS,
             ("forwarded", FLAG)),
            "(context, siblings, info)",
            "A value of None deletes the key. In a keyspace, the option `keyspace` is its ID, and `write` is (operation, "
            "time to live or None, the client's clock in microseconds). The value of `increment` is an encoded integer, "
            "and its reply has the sum in place of the context. The value of `add` and `remove` is an encoded tuple of "
            "members. The option `request_id` is the caller's ID of an increment.",
            needed=5,
        ),
        "kv.scan": RpcMethod(
            ANYBODY,
            (_SPACE, ("prefix", BYTES), ("cursor", BYTES), ("limit", COUNT), _OPTIONS),
            "(((key, values, context), ...), cursor)",
            'The cursor b"" means the start in a request, and the end in a reply. A page before the end can be empty. '
            "With the option `keyspace`, each item also has the expiries of its values, and the `calls` of `kv.get`. "
            "If the prefix begins with a group of an ordered keyspace, the items are in key order, and the option `range` "
            "can be (start, end or None, reverse). The end is excluded.",
        ),
        "kv.keyspaces": RpcMethod(
            ANYBODY,
            (("prefix", BYTES),),
            "(((keyspace, (bytes, entries) or None), ...), time)",
            "Lists the keyspaces that can have keys with the prefix, with their estimated usage. `time` is the one by "
            "which values expire, in microseconds, or 0 if the list is empty. A user sees only the keyspaces that overlap the user's grants.",
        ),
        "kv.define": RpcMethod(
            OPERATOR,
            (("catalog", BYTES), ("reserved", BYTES)),
            "(catalog, map_epoch)",
            'Merges a catalog of keyspaces durably. `reserved` is b"" or the ID of a new keyspace, which is refused with '
            "AlreadyExists if its prefix overlaps another one.",
        ),
        "reg.keyspaces": RpcMethod(
            NODE,
            (("digest", HASH),),
            "(catalog, time, partitions, ((id, bytes, rows), ...))",
            'The catalog is b"" if it has the caller\'s digest, and None if the node has yet to fetch it. `partitions` is '
            "the number that the node stores, or 0 until it has counted its rows. The tombstones of a keyspace have its ID "
            'followed by b"-".',
        ),
        "kv.upgrade": RpcMethod(
            OPERATOR,
            (),
            "(format,)",
            "Switches all nodes to the newest register format. Idempotent. Errors: ConfigError (a metadata node is "
            "down or runs an older release).",
        ),
        "reg.format": RpcMethod(
            NODE,
            (("in_use", COUNT),),
            "(in_use, created_with, newest)",
            "The receiver adopts the sender's register format if that is newer. It returns the format that it writes, "
            "the newest that it knew when its store was created, and the newest that it knows. Older nodes reply with "
            "UnknownMethod.",
        ),
        "reg.batch": RpcMethod(
            NODE,
            (_FROM, ("requests", many("requests"))),
            "(replies,)",
            'A request is ("g", row) to get, ("m", row, register) to merge, or ("h", row, register, target, written) '
            'to store a hint. The reply to a refused request is ("!", code, text, details). A node whose disk is '
            "nearly full appends True to the result, unless the batch has only gets and is not empty.",
        ),
        "reg.scan": RpcMethod(
            NODE,
            (_FROM, _SPACE, ("prefix", BYTES), ("place", many("partitions as u16s, the row before")),
             ("limit", COUNT)),
            '(((row, register), ...), last_row or b"")',
        ),
        "reg.range": RpcMethod(
            NODE,
            (_FROM, ("start", BYTES), ("end", BYTES), ("reverse", FLAG), ("limit", COUNT)),
            "(((row, register), ...), has_more)",
            "The first or the last rows in [start, end), which must be in one partition. Tombstones count for the limit.",
        ),
    },
    "Volumes": {
        "vol.open": RpcMethod(
            PROGRAM,
            (_VOLUME, ("mode", one_of("rw", "ro", "rwx")), ("nonce", ID), ("name", text(256)), _HOPS),
            '(sid, seq, checkpoint_seq, root or b"", ((seq, entry), ...), owner, params)',
            'Opens a session. Mode "rwx" makes it the only writer. `nonce` makes a retry idempotent, and `name` is a '
            "label for messages. `params` come from the genesis entry. The returned entries are those after "
            "`checkpoint_seq`. Errors: VolumeNotFound, VolumeDeleted, InUse.",
            needed=4,
        ),
        "vol.succeed": RpcMethod(
            PROGRAM,
            (_VOLUME, ("mode", one_of("rw", "ro", "rwx")), ("nonce", ID), ("name", text(256)), ("before", NONCES), _HOPS),
            "as `vol.open`, and (outcome, ...)",
            "Opens a session that replaces the sessions of dead processes, which `before` lists by nonce. They end "
            "without a timeout, and their write lease passes to the new session. Each outcome is (no, seq, verdicts) "
            "of that session's last commit in the journal; its later commits will never be applied. An outcome of () "
            "means that the session had already ended and the result is unknown.",
            needed=5,
        ),
        "vol.resume": RpcMethod(
            PROGRAM,
            (_VOLUME, ("mode", one_of("rw", "ro", "rwx")), ("nonce", ID), ("name", text(256)), ("before", NONCES),
             ("since", COUNT), _HOPS),
            "as `vol.succeed`",
            "`vol.succeed` for a client that has had a session before. `since` is the `seq` in the reply to its first "
            'open. Errors: Forbidden with the detail "evicted" if its host was fenced after that entry, or if it is '
            "exclusive and another client has opened the volume for writing since its last session.",
            needed=6,
        ),
        "vol.commit": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("no", number(1)), ("base", COUNT), ("have", COUNT), ("txns", many("transactions")),
             ("oldest", INT), ("epoch", COUNT), _HOPS),
            "(no, seq, verdicts, ((seq, entry), ...), owner, delegation)",
            "Commits transactions. `txns` is ((keys, groups, effects), ...): the keys and groups that a transaction "
            "read, as bytes, and its effects (`dfs.volume.effects`). A transaction without effects is only validated. "
            "`base` is the seq that the reads came from, and `have` is the last seq applied to the caller's view.\n"
            "`oldest` describes the oldest chunk put or touch that the effects rely on. 0 means none. A negative "
            "value is its negated age in nanoseconds, by a clock that can run slow but cannot jump. A positive value "
            "is its wall-clock time. `epoch` is that of the caller's write lease, under which reads are not "
            "validated; 0 means an ordinary commit. A transaction whose last key is LEASES stays out of all subtree "
            "leases as of `base`. Any other ordinary commit recalls them all.\n"
            "`verdicts` has one bool per transaction: True for committed or valid, False for a conflict. `seq` is the "
            "entry that holds the committed transactions, or the last chosen entry if there are none. The reply "
            "carries all entries in (have, seq], so it is never ahead of the caller's view. `delegation` is as in "
            "`vol.watch`; it is confirmed if a verdict is True or the caller holds the lease.\n"
            "A result is final and the same at every replica. After Unreachable, DeadlineExceeded, Busy or NoQuorum, "
            "the client sends the identical request again, to any replica. Errors: Fenced (the session is unknown or "
            "has ended, or `epoch` is outdated), InvalidArgument (effects on forbidden keys, or a bad encoding).",
            needed=7,
        ),
        "vol.watch": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("wait", SECONDS), _HOPS),
            "(seq, ((seq, entry), ...), reset or None, owner, delegation)",
            "A long poll, which is also the session's heartbeat. The leader replies at once if there are entries "
            "after `have`. Otherwise it replies after `wait` seconds (at most 3) and after a majority has "
            "acknowledged a `Confirm`. The reply therefore includes everything that was committed before it.\n"
            "`reset` is (checkpoint_seq, root) if `have` is older than the entries that the leader still holds. The "
            "entries then start after checkpoint_seq, and the caller compares the two trees.\n"
            "`delegation` is (epoch, holder or 0, wanted) at the time of the reply. If `wanted` is set, the lease "
            "holder must commit its changes and call `vol.return`, and any other session must report its locks with "
            "`vol.lock`. A waiting poll returns as soon as `wanted` is set. The holder's own commits do not wake its "
            "poll, and the reply omits entries that the holder has acknowledged in a commit.",
            needed=4,
        ),
        "vol.follow": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("wait", SECONDS), ("held", many("inodes", COUNT)), _HOPS),
            "as `vol.watch`",
            "Like `vol.watch`, and also reports the unlinked files that the session has open, as of entry `have`. "
            "Inode 0 stands for any file. The session's nonce shows whether it makes these reports. Older nodes reply "
            "with UnknownMethod.",
            needed=5,
        ),
        "vol.tail": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("wait", SECONDS), ("held", many("inodes", COUNT)),
             ("echo", _ECHO), ("needs", many("needs", counts(3))), _HOPS),
            "as `vol.watch`, followed by (ticket, ((root, wanted inode, need), ...))",
            "Like `vol.follow`, but it recalls no lease by itself, so the reply lacks what the holders of write leases "
            "have not committed yet. The reply waits for the `needs`, each of which is (root, wanted inode or 0, "
            "need) and concerns the leases of other sessions on that root. With need 0, the holder of a write lease "
            "commits what it has acknowledged. With need 1, it also returns the lease if a smaller one would do. With "
            "need 2, all holders return their leases.\n"
            "The last field of the reply lists the needs 1 and 2 of other sessions. A holder answers a new ticket with "
            "`echo`, which is (ticket, number of its last acknowledged operation that the journal may lack, or 0). The "
            "holder of a shared lease appends the serial number of its last `vol.claim`, the number up to which it "
            "releases its oplocks, and the numbers that it excepts. Only need 2 concerns shared leases. A "
            "reply without need 2 renews the caller's subtree leases for 12 s from the sending of the request. Errors: "
            "Busy (a holder has not answered within a second). Older nodes reply with UnknownMethod.",
            needed=7,
        ),
        "vol.look": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("held", many("inodes", COUNT)), _HOPS),
            "as `vol.tail`, followed by (ballot, (member, ...)) or None",
            "Like a `vol.tail` that does not wait and makes a holder of `/` commit. If the reply names a ballot, the "
            "leader has not confirmed it. The caller may then rely on the reply only if the leader and the members "
            "whose `vol.promised` is no higher are a majority. Older nodes reply with UnknownMethod.",
            needed=4,
        ),
        "vol.omit": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, _HOPS),
            "(owner,)",
            "Allows this leader to send the session thin entries (`dfs.volume.thin`) in later replies. They name "
            "the changed groups of items, and omit most effects. Older nodes reply with UnknownMethod.",
            needed=2,
        ),
        "vol.parts": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("parts", many("parts", counts(2))), _HOPS),
            "(((seq, author, effects), ...), owner)",
            "Returns the full effects of parts of DATA entries. Each of `parts` is (seq, the author's session). The "
            "reply ends after about 512 KiB, or before the first entry that the journal no longer has. The session "
            "gets later parts of these authors in full, until its next `vol.omit`. Older nodes reply with UnknownMethod.",
            needed=3,
        ),
        "vol.claim": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("held", many("inodes", COUNT)), ("serial", COUNT),
             ("keys", many("keys", BYTES)), ("confirm", FLAG), _HOPS),
            "as `vol.tail`, followed by granted, and by (ballot, (member, ...)) or None",
            "Like `vol.look`, after the sessions that have an oplock on one of the ENTRY or INODE `keys` have committed "
            "what they had acknowledged. The INODE key of a shared directory stands for all oplocks of its holders, and "
            "an empty key for all oplocks. With a `serial` above 0, the holder of a shared lease also acquires oplocks on the keys, "
            "after their owners have released them. With `confirm`, the leader confirms its ballot itself. Errors: "
            "Busy (after a second), InvalidArgument (over 1,024 keys). Older nodes reply with UnknownMethod.",
            needed=7,
        ),
        "vol.promised": RpcMethod(
            PROGRAM,
            (_VOLUME, ("leader", COUNT)),
            "(ballot or None,)",
            "The highest ballot that this replica has promised. None if it would not answer a `Confirm` of `leader`.",
        ),
        "vol.held": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("seq", COUNT), _HOPS),
            "(read, told, (ino, ...), owner)",
            "Asks which of the files unlinked up to entry `seq` must not be purged. `read` is true if every session "
            "has reported to the current leader that it has read that far, or has been unresponsive for 9 minutes; "
            "otherwise the caller asks again. The inodes are those that a session has open, and 0 stands for any. "
            "`told` is false while a writing session does not report its open files; files that this session unlinked "
            "may then be open without being listed. It is also false for 9 minutes after the leader has ended the "
            "session of an unresponsive client. With `seq` 0, the caller's own session is left out.",
            needed=3,
        ),
        "vol.delegate": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, _HOPS),
            "(epoch, seq, wait, owner)",
            "Grants the write lease on `/` to the only active session. Once its view has reached `seq`, the holder may "
            "answer reads and acknowledge changes locally. The lease lasts until 12 s after the holder *sent* the "
            "last `vol.watch`, `vol.commit` or `vol.delegate` whose reply named it with this epoch. Epoch 0 is a "
            "refusal: ask again in `wait` seconds. A repeated request of the holder returns the current epoch. A "
            "session that is unexpectedly named as the holder asks again or returns the lease. Errors: Fenced, "
            "InvalidArgument (the session is read-only).",
            needed=2,
        ),
        "vol.return": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("epoch", COUNT), _HOPS),
            "(seq, owner)",
            "Returns the write lease on `/`. Idempotent. The holder loses the changes that it has not committed. The request "
            "does not count as a heartbeat. Errors: Fenced (the session has ended, for example by a revocation).",
            needed=3,
        ),
        "vol.lease": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("step", COUNT), ("roots", many("inodes", number(1))),
             ("proof", many("keys or epochs")), _HOPS),
            "(wait, seq, ((seq, entry), ...), owner)",
            "Changes the session's subtree leases. Step 1 requests a read lease on one root, step 2 a write lease, "
            "and step 4 a shared lease. "
            "`proof` then lists the INODE keys from which the client has concluded, as of entry `have`, that the lease "
            "conflicts with no other. Step 0 returns leases, and `proof` lists the epochs of their grants.\n"
            "The outcome is in the entries, which are those after `have`. `wait` is the seconds for which the session "
            "should request no lease. Errors: Fenced, InvalidArgument. Older nodes reply with UnknownMethod.",
            needed=6,
        ),
        "vol.features": RpcMethod(
            NODE,
            (),
            "((name, ...),)",
            "Names what this node could continue as a volume's leader. A leader grants subtree leases only if all "
            "replicas name `subtree-leases`, and shared leases only if they name `shared-leases`. "
            "Older nodes reply with UnknownMethod.",
        ),
        "vol.relay": RpcMethod(
            NODE,
            (_VOLUME, ("user", text(256)), ("writes", FLAG), ("method", text(256)), ("arguments", many("arguments"))),
            "as `method`",
            "Forwards a restricted user's request that names a session. `writes` says whether the user has a write "
            "grant, and `arguments` are those after the volume. Errors: Forbidden (the session belongs to another "
            "user). Older nodes reply with UnknownMethod.",
        ),
        "vol.lead": RpcMethod(
            PROGRAM,
            (_VOLUME,),
            "(owner,)",
            "The lease holder asks a replica that is closer than the leader to become the leader. For requests in "
            "progress, this is an ordinary failover. Errors: NotHome, Busy, DiskFull; the leader then stays the same.",
        ),
        "vol.permit": RpcMethod(
            NODE,
            (_VOLUME, ("epoch", COUNT), _HOPS),
            "(generation, (member, ...), round)",
            "A witness asks whether it may accept intents from the lease holder of `epoch`. Errors: Busy (not at "
            "present).",
            needed=2,
        ),
        "vol.replay": RpcMethod(
            NODE,
            (_VOLUME, ("epoch", COUNT), ("upto", COUNT), _HOPS),
            "()",
            "Sent by a witness that holds intents up to `upto`. On return, the journal contains every intent that was "
            "or will be acknowledged.",
            needed=3,
        ),
        "vol.lock": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("no", number(1)), ("have", COUNT), ("whole", COUNT), ("asks", many("asks")), _HOPS),
            "(outcomes or None, epoch, seq, ((seq, entry), ...), owner)",
            "Takes, releases or tests file locks; `dfs.volume.grants.lock_requests` defines asks and outcomes. A session numbers "
            "these requests, has one in flight, and repeats it until it gets a reply.\n"
            "Outcomes of None mean that the leader does not know the session's locks and did nothing. The session "
            "then sends all its locks, and sets `whole` to the number returned in place of the epoch. `whole` is 0 in "
            "other requests. When `vol.watch` asks for the locks, the session starts with `whole` = 1.\n"
            "An epoch above 0 is that of the session's write lease. No other session has a lock then, and the session "
            "handles locks locally until it returns the lease. A holder of subtree write leases may get a tuple of "
            "inodes instead. It then handles the locks of all other files in its leases, and reports its locks before "
            "it returns one. A session that uses `vol.tail` first recalls the write leases on the files, and gets Busy "
            "if one was granted after `have`.\n"
            "The entries are those after `have`, up to `seq`. If some are missing, the session catches up with a "
            "watch before it uses the lock.",
            needed=6,
        ),
        "vol.granted": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("tickets", many("tickets", COUNT)), ("wait", SECONDS), _HOPS),
            "(((ticket, granted), ...) or None, seq, ((seq, entry), ...), owner)",
            "A long poll for QUEUED locks. It returns when one of the tickets is decided, or after `wait` seconds (at "
            "most 0.5). A ticket is refused if waiting would deadlock. None and the entries have the same meaning as "
            "in `vol.lock`.",
            needed=5,
        ),
        "vol.reclaim": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("lost", COUNT), ("asks", many("asks")), _HOPS),
            "(uncontested, owner)",
            "Asks whether it is certain that no lock which conflicts with `asks` was granted since the session `lost` "
            "ended. If so, they become the locks of `sid`. The asks have the form of a complete list in `vol.lock`.",
            needed=4,
        ),
        "vol.awaited": RpcMethod(
            NODE,
            (_VOLUME, _HOPS),
            "(awaited, owner)",
            "Asks whether the leader expects a `vol.reclaim`, which another leader could not answer.",
            needed=1,
        ),
        "vol.sync": RpcMethod(
            PROGRAM,
            (_VOLUME, _HOPS),
            "(seq, owner)",
            "Returns the last seq, confirmed by a majority.",
            needed=1,
        ),
        "vol.close": RpcMethod(PROGRAM, (_VOLUME, _SID, _HOPS), "()", needed=2),
        "vol.withdraw": RpcMethod(
            PROGRAM,
            (_VOLUME, ("nonce", ID), _HOPS),
            "()",
            "Cancels the open request with this nonce, and closes its session if there is one. Duplicates of that "
            "request that arrive later, or after `vol.close`, fail with Fenced.",
            needed=2,
        ),
        "vol.usage": RpcMethod(
            PROGRAM,
            (_VOLUME, _HOPS),
            "(USAGE, QUOTA, COPIES, quota_bytes, quota_inodes[, DIRECTORY_QUOTAS])",
            "Returns the values of three items (None for an absent one) and the quota that the volume was created "
            "with. A majority confirms the reply. The request opens no session and recalls no write lease.",
            needed=1,
        ),
        "sums.get": RpcMethod(
            PROGRAM,
            (_VOLUME, ("inos", many("inode numbers", COUNT)), ("max_age", SECONDS), ("wait", SECONDS)),
            "(is_current, seq, age, problem, ((bytes, files, directories), ...) or None[, (held, ...), space])",
            "Returns the [sums below directories](../../metadata/sums/README.md) from this node's own table; it is not "
            "forwarded. The node first waits up to `wait` seconds for sums that are at most `max_age` seconds older "
            "than the request. None means that the first count of the volume is not complete. Directory 0 stands for "
            "the whole volume, with its orphans. `space` is a `dfs.volume.dead_space.DataSpace`.",
        ),
        "sums.wasteful": RpcMethod(
            PROGRAM,
            (_VOLUME,),
            "(space or None, (prefix, ...))",
            "Updates the table like `sums.get`, and returns the chunks that should be cleaned. None means that the "
            "update has not finished in time.",
        ),
        "sums.clean": RpcMethod(
            NODE,
            (_VOLUME,),
            "()",
            "Makes this node update the table of a volume in the background, and free its dead space if that is due.",
        ),
        "vol.usages": RpcMethod(
            PROGRAM,
            (_VOLUMES,),
            "(((answer or None, error or None), ...),)",
            "Runs `vol.usage` for each volume, in order. An error is (code, message, details).",
        ),
        "vol.summaries": RpcMethod(
            OPERATOR,
            (_VOLUMES,),
            "(((usage or None, (session, ...), error or None), ...),)",
            "Describes volumes from this node's replicas, without a session or an election, so the reply may be out of "
            "date. `usage` is as of `vol.usage`. Only a leader lists sessions, each as (sid, name, mode, "
            "seconds since its last request or None, holds a write lease, transactions).",
        ),
        "vol.fences": RpcMethod(
            OPERATOR,
            (_VOLUMES,),
            "(((((host, seq), ...), (name, ...), error or None), ...),)",
            "Lists the active fences of volumes, and the names of their read-only sessions, by which fenced mounts "
            "report. Like `vol.summaries`, it changes nothing and may be out of date.",
        ),
        "vol.peek": RpcMethod(
            OPERATOR,
            (_VOLUME, ("have", COUNT)),
            "(seq, covered, root, ((seq, entry), ...))",
            "Returns the newest checkpoint of this node's replica, and the oldest entries after both `covered` and "
            "`have`. Like `vol.summaries`, it changes nothing and may be out of date. Errors: NotHome.",
        ),
        "vol.delete": RpcMethod(
            OPERATOR,
            (_VOLUME, ("force", FLAG), ("name", text(256)), _HOPS),
            "()",
            "Ends the volume and its sessions; later opens fail with VolumeDeleted. Idempotent. `name` identifies the "
            "caller in messages. Errors: InUse if a live session has the volume open and `force` is not set.",
            needed=3,
        ),
        "vol.mark": RpcMethod(
            ANYBODY,
            (_VOLUME, ("round", INT), _HOPS),
            "(round, marked, covered, root, stamp, ((name, tells_rounds), ...), owner)",
            "Checkpoints the current state as a tree. A `round` above 0 starts that GC cycle, and later commits are "
            "validated against it. -1 starts the next cycle, 0 starts none, and -2 starts none but always writes an "
            "entry. Otherwise no entry is written if nothing has changed since the last tree. -3 is like 0, but "
            "replays no intents first.\n"
            "`covered` is the last entry in the tree `root`. The caller repeats the request until `covered` reaches "
            "`marked`. `stamp` is the time of the newest entry in nanoseconds. The names are those of the sessions "
            "open for writing.",
            needed=2,
        ),
        "vol.wrote": RpcMethod(
            ANYBODY,
            (_VOLUME, _HOPS),
            "((name, ...), (name, ...), owner)",
            "Returns the names of the sessions that changed the volume: first between the last two GC cycles' MARK "
            "entries, then since the last one. The lists can be incomplete after a failover.",
            needed=1,
        ),
        "vol.changes": RpcMethod(
            PROGRAM,
            (_VOLUME, ("have", INT), ("stamp", COUNT), ("wait", SECONDS), _HOPS),
            "(seq, ((seq, entry), ...) or None, base, (covered, root), salt, owner)",
            "A long poll for complete entries that needs no session and recalls no lease. The entries are None if "
            "`have` is negative, if they are trimmed, or if entry `have` lacks the timestamp `stamp`, unless that is 0. "
            "The journal holds the entries after `base`, and the newest checkpoint those up to `covered`. The first "
            "request for a volume writes an entry that sets its parameter `watched`.",
            needed=4,
        ),
        "vol.watched": RpcMethod(
            NODE,
            (),
            "(watched,)",
            "Whether a watched volume with a replica on this node has had a checkpoint so recently that a cursor may "
            "need the tree before it. The collector then keeps unreferenced tree nodes for that time. Older nodes "
            "reply with UnknownMethod.",
        ),
        "vol.history": RpcMethod(
            ANYBODY,
            (_VOLUME,),
            '(((seq, time, root, snapshot name or "", (made_by, ...)), ...),)',
            "Returns the restore points of a volume, without pins. It is sent to a replica of the system volume. A "
            "user needs the right `+history`, as for `vol.pin`, `vol.wrote` and a `vol.mark` that starts no GC cycle.",
        ),
        "vol.pin": RpcMethod(
            ANYBODY,
            (_VOLUME, ("token", blob(4)), ("root", or_none(BYTES)), ("by", text(256))),
            "()",
            "Makes or renews the caller's pin `token`, which retains the tree `root` for a day. None removes the pin. "
            "It is sent to a replica of the system volume. Errors: NotFound if `vol.history` does not list the tree, "
            "InvalidArgument if the user has too many pins in this volume.",
        ),
        "vol.flush": RpcMethod(
            OPERATOR,
            (_VOLUME, ("call", COUNT), _HOPS),
            "(call, ((sid, name), ...), owner)",
            "Asks all sessions to commit what programs have written. `call` = 0 starts a flush, and another value "
            "waits briefly for that flush. The reply lists the writing sessions that have not confirmed yet, and the "
            "caller asks again. It omits those that have been silent for 45 s.",
            needed=2,
        ),
        "vol.flushed": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("call", COUNT), _HOPS),
            "()",
            "A session confirms a flush.",
            needed=3,
        ),
        "vol.clients": RpcMethod(
            PROGRAM,
            (_VOLUME, _HOPS),
            "(((sid, name, user or None, mode, idle seconds or None, ((root, write, shared), ...), evicted), ...),)",
            "Lists the open sessions with their leases. A majority confirms the reply.",
            needed=1,
        ),
        "vol.evict": RpcMethod(
            OPERATOR,
            (_VOLUME, ("client", blob(8)), ("force", FLAG), ("forget_oldest", FLAG), _HOPS),
            "(number of the client's sessions that are still open,)",
            "Evicts a client (`dfs.volume.grants.evictions`). The caller repeats the request until no session is left. The "
            'client\'s opens then fail with Forbidden, and its other requests with Fenced, both with the detail '
            '"evicted". Errors: NotFound (the client has no session, and `force` is not set), InvalidArgument (the '
            "name of the sessions identifies no process, or the list of evictions is full and `forget_oldest` is not set).",
            needed=4,
        ),
        "vol.fence": RpcMethod(
            OPERATOR,
            (_VOLUME, ("host", text(64)), ("lifts", COUNT), _HOPS),
            "(number of the host's sessions that are still open,)",
            "Evicts all clients of a host and refuses new ones (`dfs.volume.grants.host_fences`), with the errors of an "
            "eviction. If `lifts` is not 0, it instead lifts the fence that was set in this journal entry.",
            needed=3,
        ),
        "vol.silence": RpcMethod(
            OPERATOR,
            (_VOLUME, ("host", text(64)), _HOPS),
            "(seconds or None,)",
            "Says for how long all sessions of a host have been silent, or None if it has none. The time does not "
            "include a failover, or an outage of the leader. A majority confirms the reply.",
            needed=2,
        ),
        "vol.locks": RpcMethod(
            PROGRAM,
            (_VOLUME, _HOPS),
            "(((name, user or None, locks, gap), ...),)",
            "Asks all sessions for their locks with a journal entry, and waits up to 3 s for `vol.surveyed`. For a "
            "session that does not answer, the reply has the locks in the leader's table.",
            needed=1,
        ),
        "vol.surveyed": RpcMethod(
            PROGRAM,
            (_VOLUME, _SID, ("seq", COUNT), ("locks", many("locks", counts(7))), ("gap", text(256)), _HOPS),
            "()",
            "A session answers the entry `seq` of `vol.locks`. A lock is (ino, flock, kind, start, end, waiting, "
            'process ID or 0). `gap` says why the list may be incomplete, or is "".',
            needed=5,
        ),
        "vol.take": RpcMethod(
            OPERATOR,
            (_VOLUME, ("nonce", ID), ("name", text(256)), _HOPS),
            "as `vol.open`",
            'Like `vol.open` in mode "rwx", but ends all conflicting sessions, even live ones.',
            needed=3,
        ),
        "vol.rollback": RpcMethod(
            OPERATOR,
            (_VOLUME, _SID, ("root", HASH), ("force", FLAG), _HOPS),
            "(seq, owner)",
            "Resets the volume to the tree `root`, which must be listed in the system volume. Idempotent. `sid` is an "
            "exclusive session without the write lease. Errors: Fenced; InUse if another live session has the volume "
            "open, unless `force` ends it.",
            needed=4,
        ),
    },
    "Intents": {
        "intent.open": RpcMethod(
            PROGRAM,
            (_VOLUME, ("epoch", COUNT)),
            "(generation, (member, ...), round)",
            "The lease holder asks the node to accept its intents for the returned generation. `round` is the GC "
            "cycle that applies throughout the generation. Errors: Busy, NotHome, DiskFull; the holder retries later.",
        ),
        "intent.log": RpcMethod(
            PROGRAM,
            (_VOLUME, ("node", COUNT), ("generation", COUNT), ("after", COUNT), ("upto", COUNT), ("journaled", COUNT),
             ("effects", BYTES)),
            "()",
            "Returns when the intent is durable at `node`. `effects` encodes the holder's operations in (after, "
            "upto]. `journaled` is the last operation that the holder knows to be in the journal. Errors: Busy, "
            "DiskFull; the holder then calls `intent.open` again.",
        ),
        "intent.seal": RpcMethod(
            NODE,
            (_VOLUME, ("generation", COUNT)),
            "(node, ((epoch, generation, after, upto, effects), ...))",
            "The node stops accepting intents of this and earlier generations, and returns the intents that it holds.",
        ),
    },
    "Collection": {
        "vol.ended": RpcMethod(
            NODE,
            (_VOLUMES,),
            "((volume, ...),)",
            "Returns those of the volumes that, to this node's knowledge, have ended and have no session left.",
        ),
        "vol.closed": RpcMethod(
            NODE,
            (("volumes", many("(volume, why)", PAIR)),),
            "()",
            "Lists the volumes in which users have exceeded the quota. Users may only delete in these volumes. The "
            "restriction is lifted for all other volumes.",
        ),
        "gc.status": RpcMethod(
            ANYBODY,
            (),
            "(collects, {name: value}, {name: value})",
            "Returns whether this node runs the collector, the report of its last GC cycle "
            "(`dfs.metadata.gc.cycle.Report`), and the state of the worker.",
        ),
        "gc.run": RpcMethod(
            OPERATOR,
            (("dry", FLAG),),
            "()",
            "Runs GC cycles back to back until no garbage is left. With `dry`, runs one cycle that deletes nothing.",
            needed=0,
        ),
        "gc.wanted": RpcMethod(
            ANYBODY,
            (),
            "()",
            "Reports that a client is waiting for disk space. If this node runs the collector, the next GC cycle "
            "starts soon.",
        ),
        "gc.why": RpcMethod(
            ANYBODY,
            (("prefix", BYTES),),
            "(({name: value}, ...) or None,)",
            "Describes the chunks whose IDs start with `prefix` (`dfs.metadata.gc.refcounts.RefCounts.about`). None "
            "means that this node does not run the collector.",
        ),
        "gc.family": RpcMethod(
            ANYBODY,
            (("salt", BYTES),),
            "(bytes or None,)",
            "Returns the size of the chunks that the last GC cycle has kept for the volumes with this salt. None means "
            "that this node does not run the collector.",
        ),
        "gc.history": RpcMethod(
            ANYBODY,
            (("volume", BYTES),),
            "((usage, ...),)",
            "Returns the `dfs.volume.history_budget.HistoryUsage` of a volume, or of all volumes if `volume` is empty. "
            "It omits volumes that this node's collector has not counted. The field history_counted of `node.status` "
            "changes with each count.",
        ),
        "gc.compact": RpcMethod(
            NODE,
            (("size", COUNT),),
            "()",
            "Served by every daemon. It begins to free `size` bytes that expired history has left as dead space, "
            "even if the store would tolerate them. `node.space` shows `compacting` until that has ended.",
        ),
        "gc.round": RpcMethod(
            NODE,
            (("round", COUNT),),
            "(round, level)",
            "Served by every daemon. It durably records the GC cycle and stamps new data with it. Returns the "
            "previous cycle and the disk's fill level, from 0 (ok) to 3 (full).",
        ),
    },
    "Geo-replication": {
        "geo.report": RpcMethod(
            NODE,
            (("reports", OPTIONS), ("ahead", INT)),
            "(elapsed_ns,)",
            "The node's worker process publishes {volume ID: report}; see `dfs.wire.geo_report`. The "
            "reply is the node's clock, and `ahead` is by how much the last reply was ahead of the worker's.",
        ),
        "geo.status": RpcMethod(
            PROGRAM,
            (_VOLUME,),
            "({name: value}, elapsed_ns)",
            "Returns a volume's report, and the current reading of the clock that its times refer to. Errors: "
            "NotFound (this node does not replicate the volume).",
        ),
        "geo.wake": RpcMethod(
            OPERATOR,
            (),
            "()",
            "Makes the node check now whether it must start the worker process.",
        ),
    },
    "Synchronisation": {
        "sync.zones": RpcMethod(
            NODE,
            (("asked", BYTES), ("wanted", BYTES)),
            "(unready, ((zone, former, unsettled), ...))",
            "`asked`, `wanted`, `unready` and `unsettled` are bitmaps of partitions. `unready` has those of `asked` in which "
            "the receiver may have writes that the read replicas do not show, and it hands over those of `wanted` first. "
            "`unsettled` has those that wait for the zone's `former` replicas, which are None if the receiver has missed "
            "their maps. Errors: StaleEpoch (any older map). Nodes of release 0.4 reply with UnknownMethod.",
        ),
        "sync.totals": RpcMethod(
            NODE,
            (_FROM, _TABLE, ("packed", BYTES), ("partitions", or_none(many("partitions", COUNT)))),
            "((partition, ...),)",
            "Returns the partitions whose totals differ. `packed` holds (partition u16, total) for each non-zero "
            "total. `partitions` = None compares all partitions that the two nodes share.",
        ),
        "sync.buckets": RpcMethod(
            NODE,
            (_FROM, _TABLE, ("partitions", many("partitions", COUNT))),
            "((packed, ...), (waiting, ...))",
            "`packed` holds (bucket u8, sum) for each non-zero sum. `waiting` means that the receiver is still "
            "pulling that partition.",
        ),
        "sync.keys": RpcMethod(
            NODE,
            (_FROM, _TABLE, ("wants", many("(partition, bucket_mask)")), ("after", BYTES), ("until", BYTES),
             ("forced", FLAG)),
            '(((row, value_digest or b""), ...), cursor)',
            'Lists the rows in (after, until] in ascending order. A digest of b"" marks a row that is too recent to '
            'compare. The cursor b"" marks the end.',
        ),
        "sync.items": RpcMethod(
            NODE,
            (_FROM, _TABLE, ("rows", many("rows", BYTES))),
            "(((row, value), ...), answered)",
            "`answered` is the number of requested rows that the reply covers. Absent rows have no item.",
        ),
        "sync.salvage": RpcMethod(
            NODE,
            (_FROM, _TABLE, ("rows", many("rows", BYTES))),
            "(((row, value), ...), answered)",
            "Like `sync.items`, but with the old rows of a waiting partition. A node asks for them if no "
            "replica of the partition is complete.",
        ),
        "sync.push": RpcMethod(
            NODE,
            (_FROM, _TABLE, ("items", many("(row, value)")), ("sent", COUNT)),
            "(taken,)",
            "Stores the items durably. A request without items is a barrier. `sent` is the wall-clock time in "
            "microseconds; a request older than 3 hours is refused.",
        ),
        "hints.deliver": RpcMethod(
            NODE,
            (_FROM, ("items", many("(row, register, written)"))),
            "(taken, refused)",
            "`refused` counts the hints that were too old.",
        ),
        "hints.list": RpcMethod(ANYBODY, (), "(({name: value}, ...),)", "See `dfs.metadata.sync.hints.HintStore.status`."),
        "hints.drop": RpcMethod(
            OPERATOR,
            (("target", COUNT),),
            "(dropped,)",
            "Drops those hints for a node that a majority of their replicas has or takes. Anti-entropy then repairs "
            "that node instead.",
        ),
        "hints.find": RpcMethod(
            OPERATOR,
            (("prefix", BYTES),),
            "(key, is_doubtful)",
            'A plain key with this prefix that has a value in any row, hint or doubtful value of this node, or b"".',
        ),
        "hints.remaining": RpcMethod(
            OPERATOR,
            (),
            "(node, partitions, hints, has_doubtful)",
            "What this node has yet to hand over. `partitions` counts those with KV entries that are waiting, are not "
            "its own, or are moving and not pushed yet.",
        ),
        "hints.seal": RpcMethod(
            NODE,
            (("node", COUNT),),
            "(node, partitions, hints, has_doubtful)",
            "Like `hints.remaining`. If nothing remains and the number is its own, the node takes no more lone writes or "
            "hints until it has a newer map than the caller.",
        ),
        "hints.doubtful": RpcMethod(
            OPERATOR,
            (("after", BYTES),),
            "(({id, key, type, value, written}, ...),)",
            "A page of the values that may have been deleted, by ID. An empty page is the last.",
        ),
        "hints.resolve": RpcMethod(
            OPERATOR,
            (("ids", many("ids", BYTES)), ("restore", FLAG)),
            "(found,)",
            "Removes doubtful values from this node. With `restore`, they become new writes, and"
            " those of the type `system` stay as they are.",
        ),
        "tomb.prepare": RpcMethod(
            NODE,
            (_FROM, ("partition", COUNT), ("items", many("(row, register)"))),
            '((value_digest or b"", ...),)',
            "The conditions of `tomb.purge` apply.",
        ),
        "tomb.purge": RpcMethod(
            NODE,
            (_FROM, ("partition", COUNT), ("items", many("(row, value_digest)"))),
            "((gone, ...),)",
            "Accepted only from the partition's first replica, and only if both nodes have the same stable map epoch. "
            "Errors: StaleEpoch.",
        ),
    },
    "Chunks": {
        "chunk.put": RpcMethod(
            ANYBODY,
            (_CHUNK, ("durable", FLAG), ("stamp", INT), ("copy", FLAG), ("reserve", INT)),
            "(stored_new, run, round)",
            "Stores a chunk after verifying all of it. With `durable`, the server calls fdatasync before it replies. "
            "`copy` marks a put from another server, which keeps its `stamp`, and which is ignored if the collector "
            "deleted the chunk at or after `stamp`. A client's put gets the server's own time instead. `round` is the "
            "GC cycle that a client's put is stamped with (`dfs/base/gc_epochs.py`), or 0 before the first cycle. The "
            "put may use `reserve` per cent of the reserve of a full disk, and 50 at most. Errors: Corrupt, DiskFull, "
            "StaleEpoch.",
            needed=3,
            data="the encoded chunk",
        ),
        "chunk.touch": RpcMethod(
            ANYBODY,
            (_CHUNKS, ("stamp", INT), ("stamps", many("stamps", INT))),
            "((bool, ...), round)",
            "A put without data. True means that the server has the chunk durably and has renewed its stamp. Servers "
            "pass `stamps`, one per chunk, and get no GC cycle in the reply. Without `stamps` the server uses its own "
            "time and ignores `stamp`.",
            needed=2,
        ),
        "chunk.reuse": RpcMethod(
            ANYBODY,
            (_CHUNKS, ("stamp", INT)),
            "((bool, ...), round)",
            "`chunk.touch` of up to 16 chunks for a client that could send them instead. The server first verifies "
            "its copies, and quarantines the corrupt ones. `chunk.put` does the same with a copy that it has.",
        ),
        "chunk.sync": RpcMethod(
            ANYBODY,
            (),
            "(run,)",
            "Makes all previously acknowledged puts durable. `run` is a random number that changes when the server "
            "restarts. If it differs from the `run` of a put, the client must repeat that put.",
        ),
        "chunk.get": RpcMethod(
            ANYBODY,
            (_CHUNK, ("first_block", COUNT), ("blocks", INT)),
            "(plain_length, stamp) and the header with those stored blocks",
            "`blocks` = -1 reads to the end of the chunk. Errors: NotFound, Corrupt.",
        ),
        "chunk.door": RpcMethod(
            PROGRAM,
            (),
            "(run, machine, socket, token)",
            "Describes the socket that passes file descriptors to readers on the same host. `machine` identifies the "
            'host (`dfs.rpc.descriptors.boot_id`), and is b"" if there is no such socket. `socket` is its abstract '
            "name, and `token` is the value that a reader must present.",
        ),
        "chunk.locate": RpcMethod(
            PROGRAM,
            (_CHUNKS,),
            "(run, ((segment, offset, stored_length, plain_length) or None, ...))",
            "Returns the current positions of encoded chunks, for readers that have a descriptor of the segment.",
        ),
        "chunk.report": RpcMethod(
            ANYBODY,
            (_CHUNK,),
            "(action,)",
            'A reader reports a corrupt or missing replica. The action is "ok", "quarantined" or "absent".',
        ),
        "chunk.list": RpcMethod(
            ANYBODY,
            (("after_id", BYTES), ("limit", COUNT), ("last_partition", COUNT)),
            "(((chunk_id, plain_length, stored_length, stamp), ...),)",
            needed=2,
        ),
        "chunk.summary": RpcMethod(
            ANYBODY,
            (("copies", COUNT),),
            "(4096, (copies, ...)) and (count u32, sum of id[:16] mod 2**128) for each partition",
            "Summarizes the chunks of the redundancy class `copies`; 0 means the cluster's default. The reply also "
            "lists the classes that occur.",
            needed=0,
        ),
        "chunk.sums": RpcMethod(
            ANYBODY,
            (("copies", COUNT),),
            "((copies, ...),) and (partition u16, count u32, sum) for each partition that has chunks",
            "`chunk.summary` without the empty partitions. Servers of release 0.3 or older reply with UnknownMethod.",
        ),
        "chunk.delete": RpcMethod(
            OPERATOR | NODE,
            (_CHUNKS, ("before", COUNT)),
            "((chunk_id, ...),)",
            "Writes tombstones for the collector. Chunks that were put or touched at or after the stamp `before` "
            "stay, and are returned. `before` = 0 deletes all the listed chunks.",
            needed=1,
        ),
        "chunk.arrived": RpcMethod(
            NODE,
            (("cursor", BYTES), ("round", COUNT), ("limit", COUNT)),
            "(cursor, ((chunk_id, stored_length), ...))",
            "Like `blob.arrived`, for chunks.",
        ),
        "chunk.accounts": RpcMethod(
            NODE,
            (("at", COUNT), ("limit", COUNT), ("named", many("chunk ids", HASH))),
            "(at, ((chunk_id, hurry), ...))",
            "Lists, for the collector, the chunks that users have stored and that are not known to be referenced. "
            "`at` is the position to continue from, starting with 0; an unchanged position marks the end. `named` "
            "reports chunks that are referenced. `hurry` marks a chunk whose user is close to the limit.",
        ),
        "chunk.fence": RpcMethod(
            NODE,
            (("epoch", COUNT),),
            "(fenced, (partition, ...))",
            "The server fetches the map of `epoch`. On return, no write that was validated against a map older than "
            "`fenced` is in progress. The partitions are those with a chunk that awaits repair here and that another "
            "server may have.",
        ),
        "chunk.progress": RpcMethod(NODE, (), "fields of `dfs.cluster.changes.joint_quorum.ChunkProgress`"),
    },
}  # fmt: skip

CHECKS = {
    name: checker(name, method) for methods in METHODS.values() for name, method in methods.items()
}
SENDERS = {
    "swim": NODE,
    **{name: method.senders for methods in METHODS.values() for name, method in methods.items()},
}


def page() -> str:
    """The catalogue as a Markdown page."""
    lines = [
        "# RPC methods",
        "",
        "This page is generated from the table that servers use to validate requests.",
        "",
        "Arguments and results are tuples of `dfs.base.codec` values, and arguments in brackets are optional. A method may only be",
        "extended by appending optional arguments; a change of meaning needs a new name. A node is identified by its number in",
        "the cluster map, and a volume by a 16-byte ID. Hashes are 32-byte BLAKE3 digests.",
        "",
        "Each entry names the permitted senders: clients (mounts, commands and programs), operators or nodes. The one-way",
        "message `swim` is described in [the gossip design note](../../dfs/gossip/README.md).",
    ]
    for title, methods in METHODS.items():
        lines += ["", f"## {title}", ""]
        if ROOMS[title]:
            lines += [*_wrap(ROOMS[title], ""), ""]
        for name, method in methods.items():
            needed = len(method.takes) if method.needed < 0 else method.needed
            fields = [f"[{f}]" if i >= needed else f for i, (f, _) in enumerate(method.takes)]
            gives = f" -> {method.gives}" if method.gives else ", one-way"
            senders = (
                "clients, operators and nodes"
                if ANYBODY in method.senders
                else _senders(method.senders)
            )
            senders += ", even without a credential" if STRANGER in method.senders else ""
            lines.append(f"- `{name}({', '.join(fields)})`{gives}; from {senders}")
            if method.data:
                lines.append(f"  - Payload: {method.data}")
            for part in filter(None, method.about.split("\n")):
                lines += _wrap(part, "  ")
    return "\n".join(lines) + "\n"


def _wrap(paragraph: str, indent: str) -> list[str]:
    return textwrap.wrap(
        paragraph, 120, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False
    )


def _senders(senders: CallerRole) -> str:
    words = {PROGRAM: "clients", OPERATOR: "operators", NODE: "nodes"}
    return " and ".join(word for sender, word in words.items() if sender in senders)


if __name__ == "__main__":
    reference = Path(__file__).parents[2] / "docs/reference/rpc.md"
    if reference.exists():
        notice = reference.read_text().splitlines()[0]
        reference.write_text(f"{notice}\n\n{page()}")
    else:  # An installed package has no manual.
        sys.stdout.write(page())

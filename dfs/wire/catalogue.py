"""Every RPC method: who may send it, what it takes and gives.  The only list of them, so it is long.

Arguments and results are tuples of `dfs.codec` values.  Methods are only ever extended by appending
optional arguments; a change of meaning gets a new name.  Nodes are named by their map number,
volumes by 16 bytes, hashes are BLAKE3 digests of 32.

`python -m dfs.wire.catalogue` writes it down as dfs/wire/README.md.
"""

import textwrap
from pathlib import Path

from dfs.wire.arguments import (
    BYTES,
    FLAG,
    OPTIONS,
    SECONDS,
    Kind,
    Method,
    Sender,
    blob,
    checker,
    many,
    number,
    one_of,
    or_none,
    text,
)

ANYBODY, NODE, OPERATOR, PROGRAM = Sender.ANYBODY, Sender.NODE, Sender.OPERATOR, Sender.PROGRAM
STRANGER, FORMER = Sender.STRANGER, Sender.FORMER

HASH, ID = blob(32), blob(16)
PAIR = Kind(
    "a volume id and text", lambda v: v.__class__ is tuple and [*map(type, v)] == [bytes, str]
)
POINT = Kind(
    "(run, nonce, position)",
    lambda v: v.__class__ is tuple and [*map(type, v)] == [int, bytes, int],
)
FORK = Kind("a fork", lambda v: v.__class__ is tuple and [*map(type, v)] == [bytes, int, int])
COUNT, INT = number(), number(-(1 << 63))
NONCES = Kind(
    "a tuple of up to 16 nonces",
    lambda v: v.__class__ is tuple and len(v) <= 16 and all(map(ID.test, v)),
)
_VOLUME = ("volume", ID)
_VOLUMES = ("volumes", many("volume ids", ID))
_SID = ("sid", COUNT)
_HOPS = ("hops", COUNT)  # homes that forwarded it
_FROM = ("from_node", COUNT)
_TABLE = ("table", COUNT)  # 0 registers, 1 blobs
_SPACE = ("space", COUNT)
_OPTIONS = ("options", OPTIONS)
_CHUNK = ("chunk_id", HASH)
_CHUNKS = ("chunk_ids", many("chunk ids", HASH))

ROOMS = {
    "Every daemon": "",
    "Cluster map and life of nodes": "See `metadata/maps/README.md`. A request whose header has a newer epoch makes a "
    "node fetch that map before it answers.",
    "Admission": "At metadata nodes: how another machine gets a credential, see `deploy/SECURITY.md`.",
    "Blobs": "Immutable, named by their hash; at metadata nodes.",
    "Journals": "Between metadata nodes, see `metadata/journal/README.md`.",
    "Registers": "`metadata/registers/README.md` has levels and guarantees. Errors of `kv.*`: NoQuorum (details: "
    'wanted, {node: "ok" or why not}), TooManySiblings, DiskFull, Busy.',
    "Volumes": "Any metadata node that is a home of the volume answers; one that does not own the ballot forwards to "
    "the owner, and counts `hops`. While one session holds the delegation, `vol.open`, `vol.commit` and `vol.watch` "
    "of others and `vol.sync` make the home want it back; they wait for up to a second, then fail with Busy: ask "
    "again. `metadata/home/README.md` has the rules.",
    "Intents": "At the members of a volume's journal, see `metadata/intents/README.md`.",
    "Collection": "From the collector, see `metadata/collect/README.md`.",
    "Synchronisation": "Between metadata nodes, see `metadata/sync/README.md`; the header carries the epoch. For "
    "registers both must be homes of the partitions by the map here (NotHome, StaleEpoch).",
    "Chunks": "At chunkservers. An encoded chunk is `dfs.chunks.format`: header and stored blocks.",
}

METHODS: dict[str, dict[str, Method]] = {
    "Every daemon": {
        "ping": Method(ANYBODY | FORMER, (), "(role, number, node_id, map_epoch)"),
        "map.get": Method(
            ANYBODY | FORMER,
            (("epoch", COUNT),),
            "(map,)",
            "0, the default, is the newest; metadata nodes have some older ones. Errors: NotFound.",
            needed=0,
        ),
        "node.status": Method(
            ANYBODY,
            (),
            "({name: value},)",
            'Always there: role "metadata" or "chunkserver", number, name, map_epoch. Then uptime (s), version; disk_total, '
            'disk_free, disk_room, used (bytes), disk_path, disk_level "ok", "near", "backfill" or "full" (`dfs.limits`); '
            "errors: ((text, count), ...) that an operator should see; unhealthy: why it cannot do its work; workers: "
            "((name, state, progress, last error), ...); volumes: ((volume, seq, owner), ...); forks: ((volume, node, node), ...); needs_nodes: how many metadata nodes must run before this one starts to serve; chunks, chunk_bytes, "
            "quarantined, lost (no server has a good copy), to_move (chunks that are not where they belong), single "
            "(those of them that ask for one copy and would be lost if the server were removed now), incomplete "
            "(partitions that move here and lack some); metrics (HOST:PORT); redundancy: out_after, away ((number, role, seconds), "
            "...), back (likewise: until it is in again) and waits (reasons), at the metadata node that sees to it while somebody is away.",
        ),
        "node.workers": Method(
            ANYBODY, (), "(({name: value}, ...),)", "Background loops, see `dfs.workers.STATUS`."
        ),
        "node.steer": Method(
            OPERATOR,
            (("worker", text()), ("action", one_of("run", "pause", "resume"))),
            "({name: value},)",
            "Its status then. Errors: NotFound.",
        ),
        "node.members": Method(ANYBODY, (), "(({name: value}, ...),)", "Who is alive, as this daemon sees it."),
    },
    "Cluster map and life of nodes": {
        "map.propose": Method(
            OPERATOR | NODE,
            (("epoch", COUNT), ("map", BYTES), ("note", text()), ("told", COUNT)),
            "(epoch,)",
            "The map that follows `epoch`; idempotent. told 1: do not pass it on. Errors: StaleEpoch (with the newest map), "
            "NoQuorum, NotHome.",
            needed=2,
        ),
        "map.history": Method(ANYBODY, (), "(((epoch, digest, stamp_ns, note), ...),)", "Those that are kept."),
        "map.progress": Method(NODE, (), "fields of `dfs.cluster.joint.Progress`"),
        "map.waiting": Method(
            ANYBODY, (), "(epoch, (metadata_phase, chunk_phase), (reason, ...), drives)"
        ),
        "node.boot": Method(
            NODE,
            (("number", COUNT), ("node_id", BYTES), ("boot", COUNT), ("nonce", BYTES),
             ("role", one_of("metadata", "chunk"))),
            "(boot, nonce)",
            "The highest ever seen; durable. Errors: ConfigError (the id was removed).",
            needed=4,
        ),
        "node.lineage": Method(
            NODE,
            (_FROM, ("to_node", COUNT), ("point", POINT), ("checked", POINT), ("yours", POINT),
             ("forks", many("forks (volume, node, node)", FORK))),
            "(point, forks)",
            "Reports the end of the sender's journal log, and answers the one that is stored. A stored point of another "
            "run is replaced only if it is `checked`. `yours` is what the sender has stored about the receiver.",
        ),
        "node.lsm": Method(ANYBODY, (), "({name: value},)", "Levels of the store, see `dfs kv lsm`."),
    },
    "Admission": {
        "auth.authority": Method(
            ANYBODY | STRANGER,
            (),
            "(certificate,)",
            "Of the cluster's authority, PEM; b\"\": it has none. Who is new compares it with his invitation.",
        ),
        "auth.invite": Method(
            OPERATOR | NODE,
            (("node_id", ID), ("seconds", SECONDS)),
            "(token,)",
            "With it somebody may join as that node: once, at this metadata node, within that time and before it starts again.",
        ),
        "auth.key": Method(
            OPERATOR,
            (),
            "(public_key,)",
            "DER, of a new key of this daemon, which has no credential yet (AlreadyExists). Also at chunkservers.",
        ),
        "auth.adopt": Method(
            OPERATOR,
            (("certificates", BYTES),),
            "()",
            "For that key. The daemon starts again with it, and takes plain connections as before. Also at chunkservers.",
        ),
        "auth.keep": Method(OPERATOR, (("authority", BYTES),), "()", "Its key and certificate, PEM."),
        "auth.plain": Method(
            OPERATOR,
            (),
            "((peer, ...),)",
            "Who of other machines is connected without a credential. Also at chunkservers.",
        ),
        "auth.strict": Method(
            OPERATOR,
            (),
            "()",
            "The daemon starts again and takes plain connections from its own machine only. Also at chunkservers.",
        ),
        "auth.certify": Method(
            OPERATOR,
            (("name", text(256)), ("public_key", BYTES)),
            "(certificates,)",
            "PEM, for the public key (DER) of a user; name: NAME/ID of the credential.",
        ),
        "auth.operator": Method(
            OPERATOR,
            (("id", ID), ("public_key", BYTES)),
            "(certificates,)",
            "PEM, for the public key (DER) of an operator. Good once a map says so of that id.",
        ),
        "auth.volumes": Method(
            ANYBODY,
            (),
            "(((name, volume, writes), ...) or None,)",
            "What the user who asks was granted; None: everything.",
        ),
        "auth.join": Method(
            ANYBODY | STRANGER,
            (("token", BYTES), ("public_key", BYTES)),
            "(certificates, authority)",
            "PEM, for the public key (DER); the authority's key if the node is to hold metadata, else b\"\". Errors: Forbidden.",
        ),
    },
    "Blobs": {
        "blob.put": Method(
            ANYBODY,
            (("blobs", many("(hash, length)")),),
            "(durable_count,)",
            "Verified, then synced by group commit. Errors: Corrupt, DiskFull, StaleEpoch.",
            data="the blobs, one after the other",
        ),
        "blob.get": Method(
            ANYBODY, (("hashes", many("hashes", HASH)),), "((length or -1, ...),) and those found, one after the other"
        ),
        "blob.has": Method(ANYBODY, (("hashes", many("hashes", HASH)),), "((bool, ...),)"),
        "blob.arrived": Method(
            NODE,
            (("cursor", BYTES), ("round", COUNT), ("limit", COUNT)),
            "(cursor, ((hash, 0), ...))",
            "For the collector: blobs that were put here after the cursor, up to that round; none: that was all. Whoever "
            'passes a cursor has judged what came before. b"", or a cursor of another run of the node: all that are here.',
        ),
        "blob.delete": Method(
            NODE,
            (("hashes", many("hashes", HASH)), ("before", COUNT)),
            "((hash, ...),)",
            "Garbage, says the collector. Answers what stays: put again in round `before` or later.",
        ),
    },
    "Journals": {
        "jrnl": Method(
            NODE, (_VOLUME, _FROM, ("message", many("fields"))), "", "One message of `metadata.journal.replica`."
        ),
        "jrnl.genesis": Method(
            ANYBODY,
            (_VOLUME, ("entry", BYTES)),
            "(seq,)",
            "Idempotent; only while the registry says `creating`. Errors: AlreadyExists, VolumeDeleted.",
        ),
        "jrnl.status": Method(ANYBODY, (_VOLUME,), "({name: value},)", "Errors: NotFound, VolumeDeleted."),
        "jrnl.volumes": Method(NODE, (), "((volume, ...),)", "Those that have a replica here, be it a blank one."),
        "jrnl.forget": Method(
            NODE,
            (_VOLUMES,),
            "()",
            "These volumes have ended, says a journal or who forgot it, and have no name: nothing else is kept of them, "
            "for ever. A cast, too: the answer to a `jrnl` about one that is forgotten.",
        ),
    },
    "Registers": {
        "kv.get": Method(
            ANYBODY, (_SPACE, ("key", BYTES), _OPTIONS, ("forwarded", FLAG)), "(values, context, info)", needed=3
        ),
        "kv.put": Method(
            ANYBODY,
            (_SPACE, ("key", BYTES), ("value", or_none(BYTES)), ("context", or_none(BYTES)), _OPTIONS,
             ("forwarded", FLAG)),
            "(context, siblings, info)",
            "value None: delete.",
            needed=5,
        ),
        "kv.scan": Method(
            ANYBODY,
            (_SPACE, ("prefix", BYTES), ("cursor", BYTES), ("limit", COUNT), _OPTIONS),
            "(((key, values, context), ...), cursor)",
            'cursor b"": the beginning, or the end.',
        ),
        "reg.batch": Method(
            NODE,
            (_FROM, ("requests", many("requests"))),
            "(replies,)",
            '("g", row), ("m", row, register), ("h", row, register, target, written); the reply to a refused one is '
            '("!", code, text, details).',
        ),
        "reg.scan": Method(
            NODE,
            (_FROM, _SPACE, ("prefix", BYTES), ("place", many("partitions as u16s, the row before")),
             ("limit", COUNT)),
            '(((row, register), ...), last_row or b"")',
        ),
    },
    "Volumes": {
        "vol.open": Method(
            PROGRAM,
            (_VOLUME, ("mode", one_of("rw", "ro", "rwx")), ("nonce", ID), ("name", text(256)), _HOPS),
            '(sid, seq, checkpoint_seq, root or b"", ((seq, entry), ...), owner, params)',
            'mode "rwx": the only one that writes. nonce: makes a resend idempotent. name: for people. params: of the '
            "genesis entry. The entries are those after `checkpoint_seq`. Errors: VolumeNotFound, VolumeDeleted, InUse.",
            needed=4,
        ),
        "vol.succeed": Method(
            PROGRAM,
            (_VOLUME, ("mode", one_of("rw", "ro", "rwx")), ("nonce", ID), ("name", text(256)), ("before", NONCES), _HOPS),
            "as `vol.open`, and (outcome, ...)",
            "As `vol.open`, in the place of sessions whose processes have died, named by their nonces: they end without having "
            "been silent, and their delegation is the new session's. outcome: of the last commit of each that is in the journal, "
            "(no, seq, verdicts); what it sent later never will be. (): it was over before, and nobody knows.",
            needed=5,
        ),
        "vol.commit": Method(
            PROGRAM,
            (_VOLUME, _SID, ("no", number(1)), ("base", COUNT), ("have", COUNT), ("txns", many("transactions")),
             ("oldest", INT), ("epoch", COUNT), _HOPS),
            "(no, seq, verdicts, ((seq, entry), ...), owner, delegation)",
            "txns: ((keys, groups, effects), ...): keys and groups this transaction read, as bytes, and effects as in "
            "`dfs.volume.effects`; one without effects is validated only. base: the seq its reads come from. have: the "
            "last seq applied to the caller's view. oldest: of the chunk puts and touches the effects rely on, 0 if none: "
            "below 0 the age (ns) of the oldest, as -age, by a clock that cannot be wrong, only slow; above 0 its stamp by "
            "the wall clock. epoch: of the delegation the caller holds: what it read is not judged; 0: an ordinary "
            "commit.\n"
            "verdicts: one bool per transaction, True = committed (or valid), False = Conflict. seq: of the entry that "
            "holds the committed ones (or of the last chosen entry, for none). The entries are all in (have, seq], so that "
            "the answer never overtakes the view. delegation: as of `vol.watch`; confirmed if a verdict is True or the "
            "caller holds it.\n"
            "Final and equal at every home. Anything else (Unreachable, DeadlineExceeded, Busy, NoQuorum) means: send the "
            "identical request again, to any home. Errors: Fenced (session unknown or over, or `epoch` is not the "
            "delegation's any more), InvalidArgument (effects on forbidden keys, bad encoding).",
            needed=7,
        ),
        "vol.watch": Method(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("wait", SECONDS), _HOPS),
            "(seq, ((seq, entry), ...), reset or None, owner, delegation)",
            "Long poll: answers at once when entries after `have` exist, else after `wait` seconds (at most 3), and then "
            "only after a `Confirm` at a majority, so that the answer is a heartbeat: everything committed before the "
            "answer is in it. It is also the session's beat.\n"
            "reset = (checkpoint_seq, root): `have` is below the last checkpoint's tail that is still held; entries then "
            "start after checkpoint_seq and the caller diffs trees.\n"
            "delegation = (epoch, holder or 0, wanted), as of this answer; wanted: the holder shall commit what it has and "
            "`vol.return` it, any other session shall tell its locks (`vol.lock`). A watch that waits is answered at once when "
            "that becomes so. The holder's own commits do not wake it, and what it said in a commit that it has is not in the "
            "answer.",
            needed=4,
        ),
        "vol.follow": Method(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("wait", SECONDS), ("held", many("inodes", COUNT)), _HOPS),
            "as `vol.watch`",
            "As `vol.watch`, and tells which files without a name the session has open that it knows of by `have`; inode 0 "
            "stands for any. Who tells is known by its nonce. From homes that do not know it: UnknownMethod.",
            needed=5,
        ),
        "vol.held": Method(
            PROGRAM,
            (_VOLUME, _SID, ("seq", COUNT), _HOPS),
            "(read, told, (ino, ...), owner)",
            "Of files that lost their names up to entry `seq`: who may purge them. read: every session has read so far, as "
            "it told the present owner, or was silent for 9 minutes; else ask again. The inodes are those that somebody has "
            "open, 0: any. told: False while a session that writes does not tell; then those that it removed itself may be "
            "among the others.",
            needed=3,
        ),
        "vol.delegate": Method(
            PROGRAM,
            (_VOLUME, _SID, _HOPS),
            "(epoch, seq, wait, owner)",
            "The volume is delegated to its only active session: it may then answer and acknowledge from its view, once "
            "that is at `seq`, until 12 s after it *sent* its last `vol.watch`, `vol.commit` or `vol.delegate` whose answer "
            "names it with this epoch. epoch 0: not now; ask again in `wait` seconds. Asking again while holding answers "
            "the present epoch. A session that is named as the holder without having learned it asks again or returns it. "
            "Errors: Fenced, InvalidArgument (the session is read-only).",
            needed=2,
        ),
        "vol.return": Method(
            PROGRAM,
            (_VOLUME, _SID, ("epoch", COUNT), _HOPS),
            "(seq, owner)",
            "Fine if it was returned before. What the holder has not committed by then is lost to it. No heartbeat. Errors: "
            "Fenced (the session is over, as after a revocation).",
            needed=3,
        ),
        "vol.lead": Method(
            PROGRAM,
            (_VOLUME,),
            "(owner,)",
            "From the holder of the delegation, to a home that is nearer than the owner: it becomes the owner. For what the "
            "old one has under way it is a take-over as any other. Errors: NotHome, Busy, DiskFull; the owner stays then.",
        ),
        "vol.permit": Method(
            NODE,
            (_VOLUME, ("epoch", COUNT), _HOPS),
            "(generation, (member, ...), round)",
            "From a witness: whether it may take intents of the holder of that epoch. Errors: Busy, not now.",
            needed=2,
        ),
        "vol.replay": Method(
            NODE,
            (_VOLUME, ("epoch", COUNT), ("upto", COUNT), _HOPS),
            "()",
            "From a witness that holds intents up to that one: on return the journal has those that were acknowledged, "
            "or ever will be.",
            needed=3,
        ),
        "vol.lock": Method(
            PROGRAM,
            (_VOLUME, _SID, ("no", number(1)), ("have", COUNT), ("whole", COUNT), ("asks", many("asks")), _HOPS),
            "(outcomes or None, epoch, seq, ((seq, entry), ...), owner)",
            "Locks files, unlocks them, or tells what is in the way: asks and outcomes as of `dfs.volume.lockasks`. A session "
            "numbers these requests, has one under way, and sends it again until it is answered. None: the home does not know "
            "its locks, and did nothing; send all that it has, with the number that stands in place of the epoch as `whole`, "
            "which is 0 otherwise. `vol.watch` asks for the same, see there: begin with 1.\n"
            "epoch above 0: of the delegation that the session holds. Nobody else has a lock: from now on it answers its "
            "programs by itself, until it returns the delegation.\n"
            "The entries are those after `have`, up to seq; if some are missing, look by a watch before the lock is used.",
            needed=6,
        ),
        "vol.granted": Method(
            PROGRAM,
            (_VOLUME, _SID, ("have", COUNT), ("tickets", many("tickets", COUNT)), ("wait", SECONDS), _HOPS),
            "(((ticket, granted), ...) or None, seq, ((seq, entry), ...), owner)",
            "Long poll for locks that are QUEUED: answers when one of the tickets is decided, else after `wait` seconds (at "
            "most 0.5). Not granted: it would wait for itself. None and entries: as of `vol.lock`.",
            needed=5,
        ),
        "vol.sync": Method(PROGRAM, (_VOLUME, _HOPS), "(seq, owner)", "Confirmed.", needed=1),
        "vol.close": Method(PROGRAM, (_VOLUME, _SID, _HOPS), "()", needed=2),
        "vol.withdraw": Method(
            PROGRAM,
            (_VOLUME, ("nonce", ID), _HOPS),
            "()",
            "The client has given up the open with this nonce: closes its session, if there is one. Copies of that open which "
            "arrive later, or after `vol.close`, fail with Fenced.",
            needed=2,
        ),
        "vol.usage": Method(
            PROGRAM,
            (_VOLUME, _HOPS),
            "(USAGE, QUOTA, COPIES, quota_bytes, quota_inodes)",
            "Confirmed; opens no session and recalls no delegation. The values of three items, None where one is absent, and "
            "the quota that the volume was made with.",
            needed=1,
        ),
        "vol.usages": Method(
            PROGRAM,
            (_VOLUMES,),
            "(((answer or None, error or None), ...),)",
            "`vol.usage` for each volume, in the same order. error = (code, message, details).",
        ),
        "vol.delete": Method(
            OPERATOR,
            (_VOLUME, ("force", FLAG), ("name", text(256)), _HOPS),
            "()",
            "Fine if it is deleted. The volume ends: its sessions are over, and nobody opens it any more (VolumeDeleted). "
            "name: who does it, for people. Errors: InUse while a session that lives has it open; not with force.",
            needed=3,
        ),
        "vol.mark": Method(
            ANYBODY,
            (_VOLUME, ("round", INT), _HOPS),
            "(round, marked, covered, root, stamp, ((name, tells_rounds), ...), owner)",
            "The state of now becomes a tree of its own. round above 0: that round of the collector begins here, and every "
            "later commit is judged by it; -1: the one after the last; 0: none; -2: none, but there is an entry in any case. The tree is `root` once `covered`, the last "
            "entry in it, is at or above `marked`: ask again until then. stamp (ns): of the newest entry. The names are of "
            "sessions open for writing. Where nothing has changed since the last tree, there is no entry.",
            needed=2,
        ),
        "vol.wrote": Method(
            ANYBODY,
            (_VOLUME, _HOPS),
            "((name, ...), (name, ...), owner)",
            "Names of sessions that changed the volume, for people: before the MARK of the present round, back to the one "
            "before it, and since. Some are missing if another home has taken over meanwhile.",
            needed=1,
        ),
        "vol.flush": Method(
            OPERATOR,
            (_VOLUME, ("call", COUNT), _HOPS),
            "(call, ((sid, name), ...), owner)",
            "All sessions are asked to commit what programs wrote. call 0: now; else that one is waited for, a moment. The "
            "sessions are those open for writing that have not answered it: ask again.",
            needed=2,
        ),
        "vol.flushed": Method(
            PROGRAM, (_VOLUME, _SID, ("call", COUNT), _HOPS), "()", "The answer of a session.", needed=3
        ),
        "vol.take": Method(
            OPERATOR,
            (_VOLUME, ("nonce", ID), ("name", text(256)), _HOPS),
            "as `vol.open`",
            'As `vol.open` of mode "rwx", but the sessions that are in the way end, whoever lives.',
            needed=3,
        ),
        "vol.rollback": Method(
            OPERATOR,
            (_VOLUME, _SID, ("root", HASH), ("force", FLAG), _HOPS),
            "(seq, owner)",
            "The volume holds what the tree `root` holds, which is listed in the system volume; to repeat it changes nothing. "
            "sid: an exclusive session without the delegation. Errors: Fenced, and InUse while another session that lives "
            "has the volume open; force ends those.",
            needed=4,
        ),
    },
    "Intents": {
        "intent.open": Method(
            PROGRAM,
            (_VOLUME, ("epoch", COUNT)),
            "(generation, (member, ...), round)",
            "From the holder of the delegation: the node takes its intents of that generation from now on. round: of the "
            "collector, for as long as the generation lasts. Errors: Busy, NotHome, DiskFull; ask again later.",
        ),
        "intent.log": Method(
            PROGRAM,
            (_VOLUME, ("node", COUNT), ("generation", COUNT), ("after", COUNT), ("upto", COUNT), ("journaled", COUNT),
             ("effects", BYTES)),
            "()",
            "Answered when it is durable at `node`. journaled: the holder's last operation that it knows to be in the "
            "journal. effects: encoded, of the holder's operations after `after`, up to `upto`. Errors: Busy, DiskFull; "
            "`intent.open` then.",
        ),
        "intent.seal": Method(
            NODE,
            (_VOLUME, ("generation", COUNT)),
            "(node, ((epoch, generation, after, upto, effects), ...))",
            "The node takes no more intents of generations up to that one, and hands over those that it holds.",
        ),
    },
    "Collection": {
        "vol.ended": Method(
            NODE,
            (_VOLUMES,),
            "((volume, ...),)",
            "Those that have ended and have no session left, as far as this metadata node knows.",
        ),
        "vol.closed": Method(
            NODE,
            (("volumes", many("(volume, why)", PAIR)),),
            "()",
            "Volumes into which users write past their quota: they may only delete there. All others are open to them again.",
        ),
        "gc.status": Method(
            ANYBODY,
            (),
            "(collects, {name: value}, {name: value})",
            "Whether this metadata node collects now; its last round, as `metadata.collect.round.Report`; the worker.",
        ),
        "gc.run": Method(
            OPERATOR,
            (("dry", FLAG),),
            "()",
            "Rounds follow at once until all garbage is gone; dry: one, which deletes nothing.",
            needed=0,
        ),
        "gc.wanted": Method(
            ANYBODY,
            (),
            "()",
            "A program waits for room on full disks: the next round begins soon, if this metadata node collects.",
        ),
        "gc.why": Method(
            ANYBODY,
            (("prefix", BYTES),),
            "(({name: value}, ...) or None,)",
            "What is known of chunks whose ids begin so, as `metadata.collect.counts.Counts.about`; None: this node does not "
            "collect.",
        ),
        "gc.round": Method(
            NODE,
            (("round", COUNT),),
            "(round, level)",
            "At every daemon: from now on it stamps with that round, durably. Answers the one it knew before, and how full "
            "its disk is: 0 ok to 3 full.",
        ),
    },
    "Synchronisation": {
        "sync.totals": Method(
            NODE,
            (_FROM, _TABLE, ("packed", BYTES), ("partitions", or_none(many("partitions", COUNT)))),
            "((partition, ...),)",
            "Those that differ. packed: partition u16 and total, for every total that is not zero; None: all that both "
            "share.",
        ),
        "sync.buckets": Method(
            NODE,
            (_FROM, _TABLE, ("partitions", many("partitions", COUNT))),
            "((packed, ...), (waiting, ...))",
            "packed: bucket u8 and sum, for every sum that is not zero; waiting: it is being pulled there.",
        ),
        "sync.keys": Method(
            NODE,
            (_FROM, _TABLE, ("wants", many("(partition, bucket_mask)")), ("after", BYTES), ("until", BYTES),
             ("forced", FLAG)),
            '(((row, value_digest or b""), ...), cursor)',
            'In (after, until], ascending; b"": too fresh to compare; cursor b"": complete.',
        ),
        "sync.items": Method(
            NODE,
            (_FROM, _TABLE, ("rows", many("rows", BYTES))),
            "(((row, value), ...), answered)",
            "answered: how many of the rows this is the answer for; absent ones have no item.",
        ),
        "sync.push": Method(
            NODE,
            (_FROM, _TABLE, ("items", many("(row, value)")), ("sent", COUNT)),
            "(taken,)",
            "Durable; no items: a barrier. sent: wall time (us); refused when it is over 3 h ago.",
        ),
        "hints.deliver": Method(
            NODE, (_FROM, ("items", many("(row, register, written)"))), "(taken, refused)", "refused: too old."
        ),
        "hints.list": Method(ANYBODY, (), "(({name: value}, ...),)", "See `metadata.sync.hints.Hints.status`."),
        "hints.drop": Method(OPERATOR, (("target", COUNT),), "(dropped,)", "Anti-entropy does it instead."),
        "tomb.prepare": Method(
            NODE,
            (_FROM, ("partition", COUNT), ("items", many("(row, register)"))),
            '((value_digest or b"", ...),)',
            "As `tomb.purge`.",
        ),
        "tomb.purge": Method(
            NODE,
            (_FROM, ("partition", COUNT), ("items", many("(row, value_digest)"))),
            "((gone, ...),)",
            "Only in the one stable epoch that both nodes have (StaleEpoch), from the first home.",
        ),
    },
    "Chunks": {
        "chunk.put": Method(
            ANYBODY,
            (_CHUNK, ("durable", FLAG), ("stamp", INT), ("copy", FLAG)),
            "(stored_new, run, round)",
            "Verified completely before it is acknowledged; durable: fdatasync first. stamp: of a copy; a writer's put has "
            "the server's own time, whatever it says. copy: from another server, not from a writer; ignored if the "
            "collector condemned the chunk at or after `stamp`. round: of the collector, with which a writer's put is "
            "stamped (`dfs/rounds.py`); 0: none has begun. Errors: Corrupt, DiskFull, StaleEpoch.",
            needed=3,
            data="the encoded chunk",
        ),
        "chunk.touch": Method(
            ANYBODY,
            (_CHUNKS, ("stamp", INT), ("stamps", many("stamps", INT))),
            "((bool, ...), round)",
            "A put without bytes: True = held, durable, stamp renewed. stamps: one for each chunk, of copies; no round is "
            "answered then. Without: the server's own time, whatever `stamp` says.",
            needed=2,
        ),
        "chunk.sync": Method(
            ANYBODY,
            (),
            "(run,)",
            "All puts acknowledged before are durable after. run: random number of this run of the server. A sync whose "
            "run differs from a put's proves nothing about that put (the server restarted in between): the client puts it "
            "again.",
        ),
        "chunk.get": Method(
            ANYBODY,
            (_CHUNK, ("first_block", COUNT), ("blocks", INT)),
            "(plain_length, stamp) and the header with those stored blocks",
            "blocks -1: to the end. Errors: NotFound, Corrupt.",
        ),
        "chunk.door": Method(
            PROGRAM,
            (),
            "(run, machine, socket, token)",
            'Where readers of one host get files. machine: see `dfs.rpc.descriptors.machine`; b"": there is no such door. '
            "socket: its abstract name. token: what to say there.",
        ),
        "chunk.locate": Method(
            PROGRAM,
            (_CHUNKS,),
            "(run, ((segment, offset, stored_length, plain_length) or None, ...))",
            "For readers with a descriptor of the segment: where the encoded chunk lies now.",
        ),
        "chunk.report": Method(
            ANYBODY, (_CHUNK,), "(action,)", 'A reader saw a bad copy: "ok", "quarantined" or "absent".'
        ),
        "chunk.list": Method(
            ANYBODY,
            (("after_id", BYTES), ("limit", COUNT), ("last_partition", COUNT)),
            "(((chunk_id, plain_length, stored_length, stamp), ...),)",
            needed=2,
        ),
        "chunk.summary": Method(
            ANYBODY,
            (("copies", COUNT),),
            "(4096, (copies, ...)) and (count u32, sum of id[:16] mod 2**128) for each partition",
            "Of the chunks that ask for so many copies, 0: for what the cluster keeps. Answers also which numbers "
            "there are.",
            needed=0,
        ),
        "chunk.delete": Method(
            OPERATOR | NODE,
            (_CHUNKS, ("before", COUNT)),
            "((chunk_id, ...),)",
            "Tombstones; for the collector only. before: stamp; chunks put or touched at or after it stay, and are "
            "answered. 0: all go.",
            needed=1,
        ),
        "chunk.arrived": Method(
            NODE,
            (("cursor", BYTES), ("round", COUNT), ("limit", COUNT)),
            "(cursor, ((chunk_id, stored_length), ...))",
            "As `blob.arrived`.",
        ),
        "chunk.accounts": Method(
            NODE,
            (("at", COUNT), ("limit", COUNT), ("named", many("chunk ids", HASH))),
            "(at, ((chunk_id, hurry), ...))",
            "For the collector: what users have put here that nothing names, as far as it has said. at: where to go on, 0 "
            "at first; the same again: that was all. named: what something names. hurry: its user has nearly too much.",
        ),
        "chunk.fence": Method(
            NODE,
            (("epoch", COUNT),),
            "(fenced, (partition, ...))",
            "Gets the map of `epoch`; no write judged by a map older than `fenced` is under way any more. partitions: those "
            "of which a chunk here awaits repair, and somebody may have it.",
        ),
        "chunk.progress": Method(NODE, (), "fields of `dfs.cluster.joint.ChunkProgress`"),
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
    """The catalogue for people, in Markdown."""
    lines = [
        "# Requests",
        "",
        "Written by `python -m dfs.wire.catalogue` from the table that servers check requests by. Arguments in brackets may",
        "be left out. `swim` is a cast of its own, see `dfs/cluster/GOSSIP.md`.",
    ]
    for title, methods in METHODS.items():
        lines += ["", f"## {title}", ""]
        if ROOMS[title]:
            lines += [*textwrap.wrap(ROOMS[title], 120), ""]
        for name, method in methods.items():
            needed = len(method.takes) if method.needed < 0 else method.needed
            fields = [f"[{f}]" if i >= needed else f for i, (f, _) in enumerate(method.takes)]
            gives = f" -> {method.gives}" if method.gives else ", a cast"
            senders = "anybody" if ANYBODY in method.senders else _senders(method.senders)
            senders += ", strangers too" if STRANGER in method.senders else ""
            lines.append(f"- `{name}({', '.join(fields)})`{gives}; from {senders}")
            if method.data:
                lines.append(f"  - behind the arguments: {method.data}")
            for part in filter(None, method.about.split("\n")):
                lines += textwrap.wrap(part, 118, initial_indent="  ", subsequent_indent="  ")
    return "\n".join(lines) + "\n"


def _senders(senders: Sender) -> str:
    words = {PROGRAM: "programs", OPERATOR: "operators", NODE: "nodes"}
    return " and ".join(word for sender, word in words.items() if sender in senders)


if __name__ == "__main__":
    Path(__file__).with_name("README.md").write_text(page())

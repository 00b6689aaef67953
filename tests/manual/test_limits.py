"""The table of limits agrees with the constants in the code."""

from pkgutil import resolve_name

from manual.pages import ROOT

UNITS = {"KiB": 1 << 10, "GiB": 1 << 30, "TiB": 1 << 40, "MiB": 1 << 20, "min": 60, "days": 86400}
CONSTANTS = {
    ("Files", "File name"): "dfs.volume.items:MAX_NAME",
    ("Files", "Symbolic link target"): "dfs.volume.items:MAX_TARGET",
    ("Files", "Hard links to a file"): "dfs.client.posix.namespace:MAX_LINKS",
    ("Files", "Directory depth"): "dfs.client.posix.namespace:MAX_DEPTH",
    ("Files", "Extended attribute value"): "dfs.client.posix.attributes:MAX_XATTR",
    ("Files", "Locks and waiters on one file"): "dfs.volume.grants.locks:MAX_LOCKS",
    ("Files", "Chunk size"): "dfs.chunks.format:MAX_CHUNK",
    ("Files", "File data stored as metadata"): "dfs.client.data.contents:INLINE",
    ("Volumes", "Size of a block volume"): "dfs.volume.block:MAX_SIZE",
    ("Volumes", "Snapshots of a volume"): "dfs.client.snapshots:MAX_SNAPSHOTS",
    ("Volumes", "Pins of one user in a volume"): "dfs.metadata.user_history:MAX_PINS",
    ("Volumes", "Sessions (mounts and programs) on a volume"): "dfs.metadata.leader.control:MAX_SESSIONS",
    ("Volumes", "Fenced machines that a volume remembers"): "dfs.volume.grants.host_fences:MAX_FENCES",
    ("Volumes", "Evicted clients that a volume remembers"): "dfs.volume.grants.evictions:MAX_EVICTIONS",
    ("Volumes", "Replication factor of a volume"): "dfs.base.ids:MAX_COPIES",
    ("Volumes", "Data fragments of a chunk"): "dfs.base.ids:MAX_DATA",
    ("Volumes", "Parity fragments of a chunk"): "dfs.base.ids:MAX_PARITY",
    ("Volumes", "Smallest erasure-coded chunk"): "dfs.base.ids:MIN_STRIPE",
    ("Volumes", "Size of one commit"): "dfs.volume.commitsize:MAX_REQUEST",
    ("Volumes", "Changes in one transaction"): "dfs.volume.validation:MAX_EFFECTS",
    ("Mounts", "Uncommitted data"): "dfs.client.data.writing.dirty:MAX_DIRTY",
    ("Mounts", "Age of an open file's data and attributes"): "dfs.client.session.view.freshness:FRESH_SECONDS",
    ("Mounts", "Lease"): "dfs.client.session.commit.write_lease:LEASE_SECONDS",
    ("Mounts", "Leases of one mount"): "dfs.volume.grants.leases:MAX_LEASES",
    ("Mounts", "Oplocks of one mount"): "dfs.metadata.leader.leases.oplock_table:MAX_OPLOCKS",
    ("Mounts", "Wait for a dead lease holder"): "dfs.metadata.leader.leases.write_lease:SESSION_TIMEOUT",
    ("Mounts", "Wait for a quorum"): "dfs.client.session.session:DEADLINE",
    ("Sites and mirrors", "Links of a volume in one cluster"): "dfs.geo.linking:MAX_PEERS",
    ("Sites and mirrors", "Conflict copies of one name from one site"): "dfs.geo.merge.merger:MAX_COPIES",
    ("Sites and mirrors", "Rules of a conflict policy"): "dfs.geo.policy:MAX_RULES",
    ("Sites and mirrors", "File size for the policy `union`"): "dfs.geo.policy:MAX_UNION",
    ("Sites and mirrors", "Names and extended attributes of one file"): "dfs.geo.merge.capture:MAX_FACTS",
    ("Commands", "Wait for a quorum"): "dfs.cli.common.invocation:DEFAULT_TIMEOUT",
    ("Key-value store", "Key"): "dfs.client.kv:MAX_KEY",
    ("Key-value store", "Value"): "dfs.metadata.kv.versions:MAX_VALUE",
    ("Key-value store", "Keyspaces"): "dfs.cluster.keyspaces:MAX_KEYSPACES",
    ("Key-value store", "Prefix of a keyspace"): "dfs.cluster.keyspaces:MAX_PREFIX",
    ("Key-value store", "Separator of an ordered keyspace"): "dfs.cluster.keyspaces:MAX_SEPARATOR",
    ("Key-value store", "Key after its keyspace's prefix"): "dfs.cluster.keyspaces:MAX_SUFFIX",
    ("Key-value store", "Members of a set"): "dfs.cluster.keyspaces:MAX_MEMBERS",
    ("Key-value store", "Member of a set"): "dfs.cluster.keyspaces:MAX_MEMBER",
    ("Key-value store", "Members in one call"): "dfs.cluster.keyspaces:MEMBERS_PER_CALL",
    ("Key-value store", "Request ID of an increment"): "dfs.cluster.keyspaces:MAX_REQUEST_ID",
    ("Key-value store", "Request IDs that a counter remembers"): "dfs.cluster.keyspaces:REQUEST_IDS",
    ("Key-value store", "Tombstones outside a keyspace's quota"): "dfs.cluster.keyspaces:FREE_TOMBSTONES",
    ("Key-value store", "Siblings of a key"): "dfs.metadata.kv.versions:MAX_SIBLINGS",
    ("Key-value store", "Recent puts that a key remembers"): "dfs.metadata.kv.receipts:FIRST_COUNT",
    ("Key-value store", "Resent puts that a key remembers"): "dfs.metadata.kv.receipts:RESENT_COUNT",
    ("S3 gateway", "Idle or unauthenticated connections"): "dfs.gateway.connections:MAX_WAITING",
    ("S3 gateway", "Wait for the headers of a request"): "dfs.s3.http:HEAD_TIMEOUT",
    ("S3 gateway", "Wait for progress in a body"): "dfs.s3.http:STALL_TIMEOUT",
    ("S3 gateway", "URL and headers"): "dfs.s3.http:MAX_HEAD",
    ("S3 gateway", "Query parameters"): "dfs.s3.request:MAX_PARAMETERS",
    ("S3 gateway", "XML body"): "dfs.s3.documents:MAX_DOCUMENT",
    ("S3 gateway", "Elements of an XML body"): "dfs.s3.documents:MAX_ELEMENTS",
    ("S3 gateway", "Fields of a form besides its file"): "dfs.s3.form:MAX_FIELDS",
    ("S3 gateway", "Key"): "dfs.s3.store.keys:MAX_KEY",
    ("S3 gateway", "Metadata of an object"): "dfs.s3.store.records:MAX_HEADERS",
    ("S3 gateway", "Keys in a page of a listing"): "dfs.s3.operations.listings:MAX_PAGE",
    ("S3 gateway", "Keys in DeleteObjects"): "dfs.s3.operations.objects:MAX_DELETIONS",
    ("S3 gateway", "Parts of an upload"): "dfs.s3.store.records:MAX_PARTS",
    ("S3 gateway", "Smallest part"): "dfs.s3.store.multipart:MIN_PART",
    ("S3 gateway", "Volumes that stay open"): "dfs.s3.volumes:MAX_SESSIONS",
    ("Key-value gateway", "Body of a request"): "dfs.kvgateway.http:MAX_BODY",
    ("Key-value gateway", "Wait for a whole body"): "dfs.kvgateway.http:BODY_TIMEOUT",
    ("Key-value gateway", "Bodies of all requests and responses in memory"): "dfs.kvgateway.memory:MAX_BUFFERED",
    ("Key-value gateway", "Keys in a page of a scan"): "dfs.client.keys.operations:MAX_PAGE",
    ("Key-value gateway", "Pages that are read at once"): "dfs.kvgateway.operations:MAX_SCANS",
    ("Key-value gateway", "Pages within one group that are read at once"): "dfs.kvgateway.operations:MAX_RANGES",
    ("Backups", "Parts of one backup"): "dfs.admin.backups.catalog:MAX_PARTS",
    ("Dashboard", "Events"): "dfs.monitor.poller:MAX_EVENTS",
    ("Dashboard", "Names that are sorted together"): "dfs.dashboard.files:PART",
    ("Dashboard", "Names that a search reads at a time"): "dfs.dashboard.files:SEARCHED",
    ("Dashboard", "Downloads of one user at a time"): "dfs.dashboard.app:MAX_REQUESTS",
    ("Cluster", "Sessions over the life of a metadata node"): "dfs.metadata.leader.clients.sessionids:MAX_SESSION_IDS",
    ("Cluster", "Deleted volumes that a metadata node records"): "dfs.metadata.journal.host:MAX_DELETED",
    ("Cluster", "Partitions"): "dfs.base.hashing:PARTITIONS",
    ("Cluster", "Disks (chunkservers)"): "dfs.cluster.disks:MAX_DISKS",
    ("Cluster", "Voters"): "dfs.cluster.mapformat:MAX_VOTERS",
    ("Cluster", "Downtime before a node is marked out"): "dfs.cluster.changes.mark_out:OUT_AFTER",
    ("Cluster", "Validity of an invitation"): "dfs.metadata.admission:MAX_LIFETIME",
    ("Cluster", "Open invitations"): "dfs.metadata.admission:MAX_INVITATIONS",
    ("Disks", "Warning level"): "dfs.metadata.store.maintenance:LIMITS.near",
    ("Disks", "No data from other nodes"): "dfs.metadata.store.maintenance:LIMITS.backfill",
    ("Disks", "No new data"): "dfs.metadata.store.maintenance:LIMITS.full",
}  # fmt: skip


def amount(text):
    number, _, unit = text.replace(",", "").removesuffix("%").partition(" ")
    return float(number) * UNITS.get(unit, 1)


def test_the_limits_are_those_of_the_code():
    lines = (ROOT / "docs/reference/limits.md").read_text().splitlines()
    rows = [[cell.strip() for cell in line.split("|")[1:4]] for line in lines if line[:1] == "|"]
    stated = {(area, limit): value for area, limit, value in rows}
    in_code = {row: resolve_name(name) for row, name in CONSTANTS.items()}
    assert {row: amount(stated[row]) for row in CONSTANTS} == in_code

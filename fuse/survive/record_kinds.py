"""The kinds of records in the handoff log.

The numbers are a stored format, because `dfs mount --upgrade` hands the log to another release.
Modules bind the kinds that they use on every request to constants of their own, because a lookup
of an enum member costs about as much as a function call.
"""

from enum import IntEnum, unique


@unique
class RecordKind(IntEnum):
    """What a record describes.  The module named above each group defines the contents."""

    # change_log
    WRITE = 1  # uncommitted file data, or a truncation of such data
    OPERATION = 2  # an operation under the write lease that is not yet in the journal
    BATCH_SENT = 3  # the commit that carries the operations up to the record's number
    OVERFLOW = 4  # the log was full, so it lacks some acknowledged changes
    APPEND_COMMIT = 5  # a commit in flight that includes appended data
    DATA_COMMIT = 6  # any other commit of file data in flight
    LEASED_APPEND = 7  # appended data that the OPERATION with the next number contains
    GUARDED_WRITES = 72  # the only version of a file to which its WRITE records may be applied
    # request_log
    REQUEST = 10  # a copy of an unanswered request
    REQUEST_INODE = 11  # the inode that a request creates or changes
    INIT_AGREEMENT = 16  # the protocol version and features negotiated with the kernel
    RETRYING_THREAD = 22  # a thread that got ESTALE and repeats its lookup
    REQUEST_PROGRESS = 23  # how far a namespace change or an append has come
    # handle_log
    HANDLE = 12
    HANDLE_CEILING = 70  # no process has given out a higher handle number
    HANDLE_LAP = 71  # the high bits of the ID of the request that opened a handle, unless 0
    HISTORY_HANDLE = 40  # a handle in `.snapshots`, numbered without `HISTORY_INO`
    UNREPORTED_LOSS = 41  # a handle whose program has not yet got the error for lost changes
    # session_log
    SESSION_NONCE = 13  # a session that a process has opened, or was about to open
    OWNING_SESSION = 17  # the session whose commits the other records refer to
    OWNING_SESSION_ID = 37  # the ID and the nonce of that session
    SESSION_NAME = 35  # shared by all processes, so that an eviction covers them all
    ADMITTED_AT = 36  # the journal entry at which the first process was admitted
    # recovery
    MOUNT_DEVICE = 14  # as /proc/self/mountinfo shows it
    PROCESS_COUNT = 15  # how many processes have used the log
    SESSION_FILE_PATH = 18
    TIMELINE = 81  # of the volume when the changes were made
    ROOT = 19  # the mount's root inode and the ID of its volume
    DURABLE_CLOSE = 80  # the mount has had a durable `close` from the start, for lack of a barrier
    # lock_log
    LOCKS = 20  # the locks on one file
    HANDLE_LOCKS = 21  # the lock owners that have used one handle
    LOST_LOCKS = 45  # the recorded locks were lost with a session, and are not yet reclaimed
    LOCK_PIDS = 46  # the process IDs of the lock owners
    LOCK_HOLDER = 48  # the ID of the last session that had the recorded locks
    # claim_log
    DATABASE_CLAIMS = 58  # the locks that the mount holds on behalf of LMDB
    DIRECTORY_CLAIMS = 59  # the locked directories that the mount has claimed, with their holders
    # inode_log
    OLD_RETRY_PIN = 24  # COMPAT(0.2): a RETRY_PIN whose record number is the inode
    RETRY_PIN = 25  # a file that is pinned for an open that the kernel will retry
    HISTORY_INODE = 42  # the meaning of an inode number in `.snapshots`
    REMOVED_INODE = 43  # the attributes of a removed inode
    LINGERING_FILE = 44  # a file without a name that the kernel still refers to
    SHOWN_ACL = 47  # the hash of an ACL that the kernel may have cached
    # loss_log
    LOSS_SUMMARY = 50  # how many files have lost changes, and the first of them
    LOST_INODE = 51  # an inode whose loss no call has reported
    CRASHED_INODE = 52  # the same for a loss in a crash, with its `LossAudience`
    CRASH = 53  # the last crash: its message, the last revoked handle, and whether it fenced
    # cache_log
    CACHED_UNTIL = 55  # when the kernel's names under read leases time out
    # page_log
    PAGE_VERSION = 56  # the version of a file's content from which its mapped pages are
    # key_log
    DATA_KEY = 60  # the volume's ID, then its key

"""What a client does after losing its session: it applies everything, or counts as crashed.

A client also counts as crashed if it cannot rule out a conflict or a loss. Each item names what the
client has, and then what has happened during its absence:

- Locks: an exclusive client has opened the volume.
- Locks: a day has passed, and then the leader has changed or a lease holder has used locks.
- Locks: other clients have taken over 10,000 different locks, some on the same file or on files
  with inode numbers close to it on both sides.
- Locks: a node of release 0.5 or earlier has led the volume. Or, after five minutes, a lease holder
  has used locks with a client or through a node of such a release.
- Exclusivity: a node of release 0.5 or earlier has written a checkpoint, or leads the volume at the
  mount's return.
- Unsynced changes: the volume was rolled back.
- An unsynced copy that shares chunks, as from `copy_file_range`: its source was changed or deleted,
  and garbage collection has deleted those chunks.
- Unsynced changes: the process of a `--survive` mount has died. An exclusive mount continues even
  then, unless the volume has had a commit since its session ended, such as a new quota or a part of
  these changes, or garbage collection has deleted the chunks of unsynced writes or copies.
- Unsynced changes of names: another client has changed the same directory, and two checkpoints have
  since trimmed the journal.
- An unsynced overwrite or removal: garbage collection has deleted the mount's old tree. A directory
  above the file is not in the kernel's cache, and the mount has seen over 8,192 other directories
  since that one.
"""

"""Rewrites stored data to free space, undo fragmentation or change its redundancy.

A writer does the work while it runs. An exclusive mount also cleans and defragments what earlier
writers have left, from its second minute on. If the volume came from a backup or another cluster,
the mount waits until it has changed an existing file. No other client rewrites data unless it has
changed some since the last rollback.

Without an exclusive writer, a metadata node does the work after a GC cycle, if the volume has more
than 24 MiB of chunks or 4 MiB of metadata. Its session is named `erasure conversion`, and gives way
to every other. It never changes a mirror, an encrypted volume, or a volume whose files are as they
were received. It waits nine minutes for an exclusive client that has lost its session.

Each site rewrites its own copy, and the result travels only with the file's next write. An arriving
version leaves drained and defragmented data in place, except in the windows that it changes. If the
update has to wait for a later cycle, or the file is an S3 object, it gets all extents of the other
site, and is rewritten again when that is due.
"""

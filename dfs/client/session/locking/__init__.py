"""The file locks of a session, whether the leader or the session itself grants them.

A lock takes this path:

1. The client sends the request to the leader, which grants or queues it. The leader lends a file's
   locks to a session that has a write lease and is their only user.
2. The reply carries the journal entries that the client lacks, and the mount updates the kernel's
   caches.
3. Before an unlock, the client commits its buffered writes, so the next owner sees them.

The lock table exists only in memory. After a failover, the new leader collects the locks from all
sessions before it grants any.
"""

"""Stores the versions of a tree node as patches of a shared base.

`format.py` describes the rows. A node makes patches once `dfs cluster upgrade` has allowed them.
These invariants hold:

- A patch never leaves its store. An ID is the hash of the whole node, and requests, replies and
  repairs carry whole nodes. Equal content thus still has an equal root, on which backups, salvage,
  mirrors and sites rely. Clients and the collector know nothing of patches.
- Each metadata node makes its own bases, from the versions that placement has given to it. It finds
  them by the level and the last key of the tree node. A read takes three local lookups, and
  verifies the hash.
- A base is deleted with its last patch, in the same atomic batch. The patches lie beside their
  base, so no counter can be wrong.
- A base has only inodes, extents that refer to chunks, and the IDs of nodes. No name, extended
  attribute or inline data outlives its tree node.
- A base is replaced when the next patch would raise the mean cost of its versions, or when the node
  has shrunk to half of its size.

Only nodes of 1 to 256 KiB are patched, and only if at least two thirds of their keys belong to
extents. A node from before the upgrade stays whole, and its next version brings the first base.

Failure cases:

- A damaged block has patches or bases. Their tree nodes count as absent on this metadata node. It
  verifies all its patched nodes and removes the unreadable ones, which anti-entropy fetches at
  once. A base lies within one block, and is never combined from damaged copies. A tree node is lost
  only if every replica has lost its base or its patch.
- A damaged block has the rows that point to patches. Anti-entropy fetches the tree nodes. The
  weekly check of the digests deletes the patches that were left behind.
- The disk is full. Deleting a patched node writes only deletion markers.

`tests/bench/tree_patches.py` measures the costs. A quarter of the pages of a synthetic file have
been overwritten, and 120 checkpoints follow, whose trees are all retained. The table has the bytes
for each overwritten page of 8 KiB in one replica, including new bases, as whole nodes / as patches.

    Workload                                         Written         On disk
    100 pages for each GiB in a checkpoint           12,765 / 799    3,989 / 622
    The same with `--nodes 5`                        12,845 / 963    4,023 / 757
    The same with `--nodes 20`                       12,402 / 1,573  3,933 / 1,392
    The same in many files (`--mib 1 --files 512`)   14,826 / 1,184  4,942 / 938
    1,024 pages for each GiB                         5,269 / 377     1,315 / 306

The last row has `--mib 64 --pages 64 --checkpoints 60`. A new store that receives the same nodes in
random order, as after the loss of a disk, has 0.9 to 1.04 times the size.

Patches reduce the costs only within these limits:

- The network traffic and the CPU time of a checkpoint, of garbage collection and of the sums follow
  the number of changed nodes. For each page, they grow with the file until every page of a
  checkpoint is in a leaf of its own.
- With more than three metadata nodes, a store receives only some versions of a leaf. Without
  history, the previous one may be gone by then, and the leaf costs a new base.
- The budget of the history counts tree nodes with their whole size. The disk space that an expiry
  frees is estimated without patches, so a full metadata disk can take more GC cycles to recover.
"""

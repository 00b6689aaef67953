"""The cluster map and the placement of partitions on nodes. This package does no I/O."""

"""The POSIX rules for names and inodes, as pure functions on a transaction."""

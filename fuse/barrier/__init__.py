"""The sync barrier, which makes sync(2), syncfs(2) and unmounts wait for durability."""

"""A cache of file data on a local disk, which the mounts of a machine share."""

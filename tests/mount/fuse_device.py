"""Gives an ordinary user access to /dev/fuse."""

# A device that every user may open, as udev makes it, for this process and its children alone.
OPEN_DEVICE = """
mount -t tmpfs -o mode=755 none /mnt
mknod -m 666 /mnt/fuse c 10 229
mount --bind /mnt/fuse /dev/fuse
exec "$@"
"""

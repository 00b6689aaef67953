"""The default transport, which implements the kernel's FUSE protocol on `/dev/fuse`."""

"""The FUSE transport that uses libfuse through pyfuse3."""

"""`flock` and `fcntl` locks, between the kernel and the client library."""

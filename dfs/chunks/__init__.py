"""The chunk format and its encryption. This package does no I/O."""

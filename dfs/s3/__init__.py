"""The S3 gateway: a bucket is a volume, and a key is a path in it."""

"""Authentication, authorization and integrity checks of S3 requests; `gate` is the entry point."""

"""What the S3 gateway and the key-value gateway share."""

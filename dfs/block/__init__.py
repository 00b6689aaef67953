"""Block volumes: a local file system or a device on the image that a volume holds."""

"""Backups: sending a restore point as a byte stream, and creating volumes from such streams."""

"""Geo-replication: mirrors and active-active sites. README.md has the design."""

"""The client library. README.md describes its packages and layers."""

"""Decodes administrative changes for the audit log, from the bytes that are to be stored."""

"""Keeps the file contents and sizes in the kernel's page cache current."""

"""Copies files and trees between local directories and volumes."""

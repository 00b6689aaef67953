"""Keeps the kernel's caches of names, attributes and pages coherent with the volume."""

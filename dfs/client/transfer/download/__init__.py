"""Lets a download fetch only the bytes that the local disk lacks."""

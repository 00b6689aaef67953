"""Places the fragments of erasure-coded chunks on servers and failure domains."""

"""The contents of files: write-back, reading, truncation, locks and quota accounting."""

"""The S3 operations: `table.py` lists them, and the other modules implement them."""

"""The duties of a mount process that serves the image of a block volume."""

"""The controller that fences lost nodes and moves their pods; see README.md."""

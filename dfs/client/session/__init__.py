"""A client's session on one volume: its view, its commits, its write lease and its locks."""

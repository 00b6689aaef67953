"""One client's standing at one volume: its view, and its commits."""

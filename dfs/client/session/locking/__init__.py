"""The file locks of a session, whether the leader or the session itself grants them."""

"""The handlers of FUSE requests, which both transports call."""

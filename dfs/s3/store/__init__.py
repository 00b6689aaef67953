"""Objects, listings and multipart uploads on one volume, without HTTP; see README.md."""

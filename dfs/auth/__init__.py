"""Authentication and authorization: certificates, local trust, grants and the audit log."""

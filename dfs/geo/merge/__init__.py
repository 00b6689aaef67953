"""The merge of sites. It uses no network, clock or task; all storage is passed in."""

"""A volume's data model, without I/O: items, the prolly tree, views, effects and extents."""

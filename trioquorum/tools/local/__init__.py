"""A local ensemble, with one process per peer."""

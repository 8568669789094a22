"""A write check that holds values to JSON Schemas in the store, and the command `raftkv schema`."""

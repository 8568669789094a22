"""Private helpers of the core: files, tables with a schema, and suggestions for misspelt words."""

"""The contracts between the node and its plugins, one file each."""

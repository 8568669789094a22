"""The commands for keys, their history, and files of them."""

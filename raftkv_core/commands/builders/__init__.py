"""The functions that build commands, by their audience. Import them from `raftkv_core.commands`."""

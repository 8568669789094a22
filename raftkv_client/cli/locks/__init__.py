"""The commands that hold a lock or a lease while they run the user's command."""

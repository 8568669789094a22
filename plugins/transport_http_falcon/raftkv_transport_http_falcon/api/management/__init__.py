"""The routes for operators: members, settings, users, backups and monitoring."""

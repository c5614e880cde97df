"""The commands for key files, users and ACLs."""

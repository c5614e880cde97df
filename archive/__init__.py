"""What backup, restore, mirror and import share: backup formats, object stores and the target."""

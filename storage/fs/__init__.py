"""File access: one interface, with implementations for local disks and for memory."""

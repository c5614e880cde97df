"""The migrations of the app. Never change one that has been released."""

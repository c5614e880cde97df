"""Know which broker, and which site, serves each partition."""

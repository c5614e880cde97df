"""The mirror, which copies topics and groups to a second site and switches between the sites."""

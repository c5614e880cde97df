"""The commands that copy a cluster's data: `backup`, `restore`, `import` and `mirror`."""

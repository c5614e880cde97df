"""The hooks that a producer installs in its process. docs/reference/client.md lists them."""

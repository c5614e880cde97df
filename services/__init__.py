"""Production services that run beside the brokers: mirror, import, console and schema registry."""

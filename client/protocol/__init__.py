"""The wire protocol: framing and message types."""

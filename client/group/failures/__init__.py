"""What happens after a handler fails: `causes` classifies, `policy` decides and `actions` acts."""

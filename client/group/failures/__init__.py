"""What happens after a record fails: `causes` classifies, `policy` decides and `actions` acts."""

"""Imports that store each row once, for `ImportJob` and `ringlog produce --job`."""

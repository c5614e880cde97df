"""The broker process. `docs/ARCHITECTURE.md` describes its packages."""

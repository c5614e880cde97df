"""Decide which prefetched record the next call gets, and what to prefetch for that choice."""

"""The asyncio versions of `Admin`, `BatchProducer` and `Consumer`.

Applications import them from `ringlog.client`. They share their logic with the blocking clients.
This package contains only the code that awaits in an event loop instead of blocking a thread.
"""

"""Tests of the Celery transport, with real workers."""

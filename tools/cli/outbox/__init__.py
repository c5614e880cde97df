"""`ringlog outbox`, and the process around a relay, which `manage.py ringlog_relay` shares."""

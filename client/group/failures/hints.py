"""What an operator is told to do about a member whose calls fail. The broker reports it too."""

SLOWED_HINT = (
    "check what the handler depends on; the records wait without using attempts, and the consumer "
    "speeds up by itself when a call succeeds. If instead the records are bad, raise RejectRecord "
    "for them, or repeat ringlog group resume GROUP until they are dead letters. Set max_pause_ms "
    "in a test"
)
"""A long run of bad records looks like an outage, so this covers both."""

RUN_ERROR_HINT = "see the error in the consumer's log, and restart it or call run() again"

FAILING_HINT = (
    "if a release or a dependency is at fault, fix it, and redrive any dead letters; to give up "
    "records that wait, run ringlog group resume GROUP"
)

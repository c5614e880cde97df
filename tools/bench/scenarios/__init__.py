"""The scenarios that measure ringlog alone or beside a raw loop. See also `peers`."""

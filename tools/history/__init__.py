"""Record what clients observed during a test run, and check that history for anomalies."""

"""Tests of mirroring, failover and failback between two sites."""

"""What is stuck or at risk in the cluster, and whether a broker may stop or is ready."""

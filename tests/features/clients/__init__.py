"""What all clients share: connections, values, threads, forks and signals."""

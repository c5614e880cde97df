"""The soak test behind `ringlog soak`: run verifiable clients while faults are injected."""

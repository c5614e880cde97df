"""The log, the wire protocol, leaders and the ring, as a client sees them."""

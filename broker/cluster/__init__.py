"""The control plane: membership, the controller, topic lifecycle and reassignment."""

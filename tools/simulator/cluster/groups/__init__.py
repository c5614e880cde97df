"""The consumer groups of a simulated cluster, and the model that checks them."""

"""A rate, priorities and turns among topics, and the recipes of their guide."""

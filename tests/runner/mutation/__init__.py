"""Mutation testing: check that the tests fail when a line of the product is changed."""

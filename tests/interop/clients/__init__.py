"""Adapters for the clients under test. `base` defines the interface, and the other modules implement it."""

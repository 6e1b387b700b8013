"""Serves the calls that only other nodes make, on the peers' port."""

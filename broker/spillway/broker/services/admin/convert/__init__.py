"""Checks definitions, and converts them between the protocol's messages and what is stored."""

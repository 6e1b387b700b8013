"""Reads and writes policy files."""

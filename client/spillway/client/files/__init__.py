"""Reads and writes policy files, and single fields by their keys."""

"""Compares the Go client with the Python client."""

"""`spillway check`."""

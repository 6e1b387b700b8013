"""`spillway top`."""

"""The command line, `spillway`."""

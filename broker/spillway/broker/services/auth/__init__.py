"""Decides who may call, what a caller may see and use, and logs that."""

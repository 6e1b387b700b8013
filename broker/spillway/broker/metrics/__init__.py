"""Reads the runtime when somebody asks for metrics, and publishes them."""

"""Moves records from Kafka into Spillway. It uses only the public client."""

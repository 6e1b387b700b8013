"""Reads messages and tenants from files and pipes."""

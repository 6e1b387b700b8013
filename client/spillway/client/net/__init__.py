"""Reaches the nodes: channels, TLS and tokens, leaders, streams and retries."""

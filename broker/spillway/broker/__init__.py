"""The broker: gRPC services over replicated shards."""
from spillway.broker import native

WHY_INTERPRETED = native.load()
"""Why the compiled modules are not used; "" if they are."""

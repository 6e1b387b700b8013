"""Forwards to `spillway.dispatcher.engine.broker`."""
from spillway.dispatcher.engine.broker import ClientBroker

__all__ = ["ClientBroker"]

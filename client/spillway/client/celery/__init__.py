"""Lets Celery use Spillway as its broker. Importing this package registers the URL scheme
`spillway://`, because kombu, Celery's messaging library, has no entry point for transports.

`transport` is what kombu calls. `connecting` turns a URL into a client, `messages` converts tasks,
`slots` leases them, and `bootstep` adapts Celery's worker. It needs the extra `celery`.
"""

try:
    from celery.signals import worker_init
    from kombu.transport import TRANSPORT_ALIASES
except ModuleNotFoundError as error:
    error.add_note("Install spillway-queue with the extra `celery`.")
    raise

from spillway.client.celery.bootstep import add_to_worker
from spillway.client.celery.transport import Transport

TRANSPORT_ALIASES[Transport.driver_type] = f"{__name__}:Transport"
worker_init.connect(add_to_worker)

__all__ = ["Transport"]

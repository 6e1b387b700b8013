"""Leases messages and POSTs each to its destination's URL, in order per queue: the HTTP dispatcher.

A request has the payload, the message's own headers, and these:

=======================  =========================================================================================
Spillway-Message-Id      the producer's id of the message, or shard-sequence if it gave none
Spillway-Destination     the queue's destination
Spillway-Tenant          the queue's tenant
Spillway-Key             the queue's key; these four are percent-encoded where they are not printable ASCII
Spillway-Lane            "bulk" for a message of that lane; a key has a queue in each lane
Spillway-Shard           the queue's shard
Spillway-Sequence        the message's place in the shard; grows along a queue
Spillway-Attempt         1 for the first delivery
Spillway-Fencing-Token   names the lease under which the message is sent; grows with every lease of a queue
Spillway-Gap             count=, first= and last= (sequences) of the messages right before this one that went to the
                         dead letters and will not come
webhook-id, -timestamp,  the signature, if the target has signing secrets; see `signing`
-signature
=======================  =========================================================================================

`outcome` says what answers mean, and `addresses` where requests may go. `docs/webhooks.md` is the page for receivers.

Delivery is at least once. A receiver sees a message again if its answer was lost or came too late, or if the dispatcher or a node died
before the acknowledgement was stored. What comes again of a queue is always a prefix of what was not acknowledged, in order.

To apply every message exactly once, a receiver keeps the highest fencing token and the last applied sequence for each (Destination, Tenant,
Key, Lane). In the transaction that applies a message, it compares them:

1. If the message's token is lower than the one kept, drop the message. It was sent under a lease that has ended, by a dispatcher that hung
   or over a slow network, and may be older than what was applied since. Answer anything: a settlement under that token is refused and
   changes nothing.
2. Otherwise keep the token. If the sequence is not above the one kept, drop the message, because it was applied before. Answer 2xx.
3. Otherwise apply the message, keep the sequence, and answer 2xx.

A receiver without transactions remembers message ids for as long as a retry may take. Then a late request of an ended lease can still apply
an old message after newer ones.
"""
from __future__ import annotations

from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> int:
    """Runs `spillway dispatch`, and returns the exit code."""
    from spillway.client.dispatcher.program import main

    return main(argv)

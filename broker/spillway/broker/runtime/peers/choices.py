"""Converts the choice of a message's targets to and from the form in which one node passes it to
another.

The node that receives an event runs the route's filters on it. `reroute` sends the result along to
the shard's leader, which then need not run them again.
"""

from __future__ import annotations

from spillway.broker.core import drops
from spillway.broker.core.drops import LeftOut
from spillway.broker.core.outbox import Choice, CopyTo
from spillway.broker.core.queue_names import TargetName
from spillway.peer.v1.queue_view_pb2 import RouteChoice


def encode_choice(choice: Choice) -> RouteChoice:
    """Returns a choice as a peer gets it."""
    chosen, left_out = choice
    encoded = RouteChoice(
        targets=[copy.target for copy in chosen if not copy.skip_over_budget],
        skipping=[copy.target for copy in chosen if copy.skip_over_budget],
    )
    for omission in left_out:
        encoded.left_out.add(
            target=omission.target, reason=omission.reason, sentence=omission.sentence
        )
    return encoded


def decode_choice(choice: RouteChoice) -> Choice:
    """Returns what `encode_choice` was given."""
    chosen = [CopyTo(TargetName(name), skip_over_budget=False) for name in choice.targets] + [
        CopyTo(TargetName(name), skip_over_budget=True) for name in choice.skipping
    ]
    # These reasons go into an entry, where an unknown one would stop every replica.
    left_out = [
        LeftOut(TargetName(omission.target), omission.reason, omission.sentence)
        for omission in choice.left_out
        if omission.reason in drops.NAMES
    ]
    return Choice(chosen, left_out)

"""Keeps a tenant's waiting messages when its filter is changed. Pure.

The filter that is replaced stays in the tenant's settings, with a time before which all waiting
messages were stored. A message is delivered if the present filter accepts it, or if an earlier
filter does whose `end_ms` is after the message was stored. So a change never deletes a
waiting message, whatever the clocks of the shards say. If the clocks
differ, it only takes effect a little later.
"""

from __future__ import annotations

from spillway.broker.core.tenant_settings import EarlierFilter, TenantSettings

# Only this many earlier filters are kept, because each may run for every waiting message.
EARLIER_MAX = 4
# Takes the place of the filters beyond that number. It is no valid filter, so a message that no
# other one accepts becomes a dead letter: it may have been wanted, or withheld.
FORGOTTEN = "(forgotten)"


def earlier_filters(
    old: TenantSettings, new_filter: str, backlog_end_ms: int
) -> tuple[EarlierFilter, ...]:
    """Returns the `earlier` of a tenant's new settings. `backlog_end_ms` is 0 if the change applies
    to waiting messages, too, or if none waits."""
    if new_filter == old.filter:
        return old.earlier
    # No message needs protection, or the new filter is empty and takes everything anyway.
    if not (backlog_end_ms and new_filter):
        return ()
    # A filter that comes up again covers its earlier time, too.
    filters = [earlier for earlier in old.earlier if earlier.filter != old.filter]
    end_ms = max([backlog_end_ms, *(earlier.end_ms for earlier in old.earlier)])
    filters.append(EarlierFilter(end_ms, old.filter))
    if len(filters) > EARLIER_MAX:
        filters[:2] = [EarlierFilter(max(earlier.end_ms for earlier in filters[:2]), FORGOTTEN)]
    return tuple(filters)

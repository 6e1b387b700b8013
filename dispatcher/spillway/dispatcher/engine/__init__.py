"""Keeps leases, order and slots, finds who is to blame for failures, settles and counts."""

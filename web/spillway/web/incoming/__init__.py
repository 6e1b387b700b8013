"""Takes in webhooks of other services, and Segment's HTTP API."""

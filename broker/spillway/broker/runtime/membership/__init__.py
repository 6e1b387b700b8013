"""Who the nodes are, at which feature level they work, and where shards belong."""

"""One shard's replica: what its leader proposes, and what comes of each entry."""

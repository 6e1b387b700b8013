"""Says why something does not move, what became of a message, and how the cluster is."""

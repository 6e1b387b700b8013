"""How a process reaches the others: links, leaders, rerouted requests and proxied leases."""

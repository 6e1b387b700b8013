"""What a node remembers to tell people how deliveries go. Nothing here is replicated."""

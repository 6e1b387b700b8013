"""What a node remembers and looks up to tell people how deliveries go. Nothing here is replicated."""

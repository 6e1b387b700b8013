"""Archives a destination in an object store, and replays events from there. It uses only the public client."""

"""What all parts of the runtime use."""

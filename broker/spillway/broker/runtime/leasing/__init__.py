"""What happens in a turn: which messages are stored, and which queue goes to which consumer."""

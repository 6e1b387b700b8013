"""How commands, their arguments and their options are declared."""

"""What happens around every command: help, connecting, signals and exit codes."""

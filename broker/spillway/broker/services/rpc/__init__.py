"""What all handlers use: statuses, checks of fields, pages, the caller, and calls to leaders."""

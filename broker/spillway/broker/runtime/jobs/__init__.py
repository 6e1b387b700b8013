"""What a node does beside its traffic: upkeep, backups, and events about incidents."""

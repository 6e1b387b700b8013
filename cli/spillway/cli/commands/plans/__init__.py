"""The commands of `spillway plan`.

command.py    their options and output
plan_file.py  reads a plan from a file
history.py    reads a tenant's events from an archive
inference.py  proposes a plan for events; pure
tally.py      counts the violations of events; pure
"""

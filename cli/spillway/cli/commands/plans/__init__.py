"""The commands of `spillway plan`.

command.py    their options and output
plan_file.py  reads a plan from a file
history.py    reads a tenant's events from an archive
inference.py  proposes a plan for events; pure
trial.py      tries a plan on events; pure
"""

"""Defines tracking plans, and checks events against them. Pure.

checker.py      checks events against one rule
mistakes.py     warns of schemas that are valid, but probably mistaken
patterns.py     reads the regular expressions in a schema
plan.py         reads a plan, and finds the rule for an event's name
results.py      violations, and what follows from them
schema_cost.py  bounds the time and memory that a schema can take
segment.py      says which calls Segment's specification does not accept
tally.py        counts violations until they are reported
"""

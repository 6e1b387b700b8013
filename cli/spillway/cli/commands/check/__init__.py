"""`spillway check`, a health check for monitoring systems.

command.py    the options; reads the state of the cluster
health.py     finds what is wrong with nodes and destinations
checklist.py  finds settings that are unfit for production
filters.py    finds filters whose result may have changed with an upgrade
erasures.py   finds erasures that have left out a customer's source
backups.py    finds a backup that is missing or too old
formats.py    prints the findings for people, Nagios or Prometheus
"""

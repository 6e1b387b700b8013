"""`spillway init`, which sets up a production hub on one machine, with systemd.

    command.py        checks the options, and runs the steps
    plan.py           the checked options, and the paths of the hub's files
    contents.py       makes the settings, keys and tokens
    certificates.py   issues the TLS certificates
    units.py          makes the systemd units of the programs
    timers.py         makes the units for backups and expiry
    timer_options.py  the options of those timers
    bridge.py         makes the files of the optional bridge
    installing.py     creates the users, and writes the files

The tests of recipes, the portal and the console run on the hub that this writes (`tests/hub.py`),
so a change here affects them, too.
"""

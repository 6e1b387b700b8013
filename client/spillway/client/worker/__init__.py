"""Runs a handler for each message of some destinations.

`worker` has the class that applications use. It calls an `async` handler from `tasks`, and a plain
one from `threads`. `command` is `spillway work`, which runs several workers through `processes`.
"""

"""Is the former place of `spillway.web`. `moved` finds its modules."""

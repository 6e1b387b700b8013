"""The log of deliveries: `records` and `blocks` have its rows, `log` writes and drops them, and
`reading` finds them."""

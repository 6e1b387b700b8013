"""Names all protections of a destination, for tests whose updates replace them on purpose."""

ALL_PROTECTIONS = (
    "http",
    "needs",
    "consent_categories",
    "segment_names",
    "segment_all",
    "keep_delivered",
)
# The same for a change of a tenant.
WHOLE_TENANT = (
    "http",
    "events",
    "filter",
    "disabled",
    "consent_categories",
    "subscriptions",
    "deleted",
)

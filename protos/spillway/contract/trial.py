"""Says how nodes and dispatchers recognise the messages of SendTestEvent. A producer can mark its own in the same way."""
TEST_HEADER = "spillway-test"
TEST_KEY_PREFIX = "spillway-test-"
TESTS_KEPT = 3  # attempts of a tenant's last test events, which its other attempts do not displace

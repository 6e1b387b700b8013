"""Makes the HTTP request for a message, and judges the response."""

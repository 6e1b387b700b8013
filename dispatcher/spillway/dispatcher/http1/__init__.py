"""An HTTP/1.1 client for many receivers that cannot be trusted."""

"""Holds the workloads neighbours and floors: what quiet customers feel of troublemakers, and what protecting them costs."""

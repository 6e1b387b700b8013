"""Serves AdminService and ClusterService: one file for each subject."""

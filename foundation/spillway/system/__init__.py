"""What several programs share to deal with the operating system and outside services: object
stores, backup files, disks, telemetry, child processes and compiled libraries."""

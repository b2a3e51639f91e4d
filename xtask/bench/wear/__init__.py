"""What light, steady work costs the nodes' disks and links."""

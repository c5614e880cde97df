"""What a group's members are doing: their running calls, and the partitions that stand still."""

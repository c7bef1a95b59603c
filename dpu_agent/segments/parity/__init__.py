"""RAID 5 and 6: the directories as one volume below the log."""

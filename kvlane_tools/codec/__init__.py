"""``kvlane codec``: fits the tables of the calibrated steps, and compares all steps."""

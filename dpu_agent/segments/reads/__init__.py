"""Reading: records by location, for Python and for the lanes, and listings."""

"""All that kvlane relies on in an engine beyond its public hooks: a table for each engine."""

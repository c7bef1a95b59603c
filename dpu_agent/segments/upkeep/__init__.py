"""Background work: compaction, scrubbing, and the return of failed directories."""

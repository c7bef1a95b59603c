"""The announcements of this member's blocks, and the lookups of others' blocks."""

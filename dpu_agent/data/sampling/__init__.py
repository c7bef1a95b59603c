"""The keys that a lane passes on for the hit curve and for recordings."""

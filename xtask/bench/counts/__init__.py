"""Counts of what one operation costs a PolyFS cluster."""

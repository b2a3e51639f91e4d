"""Databases and copies on three emulated hosts."""

"""The capacity benchmark."""

"""Benchmarks of PolyFS and other filesystems on one machine. See docs/development/benchmarks.md."""

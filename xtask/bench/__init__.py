"""Benchmarks of PolyFS and other filesystems on one machine. See docs/reference/performance.md."""

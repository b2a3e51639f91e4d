"""The counts as a Markdown table, and their targets."""

Counts = dict[str, float]

COLUMNS = {
    "fuse.all": "FUSE requests",
    "rpcs.all": "RPCs",
    "rpcs.metadata_read": "of them queries",
    "entries.all": "Raft entries",
    "round_trips": "awaited round trips",
    "log_writes.all": "log writes",
    "syscalls.node.all": "system calls of the nodes",
}
# The most that each count may be.
TARGETS = {
    ("durable overwrite_fsync", "syscalls.node.all"): 15,
    ("durable sqlite_wal", "entries.all"): 1.2,
    ("durable sqlite_delete", "round_trips"): 6,
    ("deferred git_clone", "entries.all"): 1,
    ("deferred git_clone", "rpcs.metadata_read"): 1,
}


def cell(operation: str, key: str, counts: Counts, with_targets: bool) -> str:
    # The nodes report no count of what has not happened.
    is_measured = key in counts or (key.startswith(("rpcs.", "entries.", "log_writes.")) and "wall_us" in counts)
    if not is_measured:
        return ""
    value = max(0, counts.get(key, 0))
    text = f"{value:.{0 if value >= 10 else 1 if value >= 2 else 2}f}"
    if not with_targets or (target := TARGETS.get((operation, key))) is None:
        return text
    return f"{text} (target {target:g})" if value <= target else f"**{text}** (target {target:g})"


def render(results: dict[str, Counts], with_targets: bool = True) -> str:
    lines = [f"| operation | {' | '.join(COLUMNS.values())} |", f"|---|{'---:|' * len(COLUMNS)}"]
    for operation, counts in results.items():
        lines.append(f"| `{operation}` | {' | '.join(cell(operation, key, counts, with_targets) for key in COLUMNS)} |")
    return "\n".join(lines)

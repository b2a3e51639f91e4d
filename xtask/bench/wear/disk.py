"""A filesystem on its own loop device, whose requests the kernel counts."""

from pathlib import Path

from ..commands import run
from ..filesystems.ext4 import create_image

Counts = dict[str, float]
SECTOR_BYTES = 512


class Disk:
    """The kernel frees the loop device when the last mount of it ends."""

    def __init__(self, point: Path, kind: str) -> None:
        self.point, image = point, point.with_suffix(".img")
        point.mkdir()
        create_image(image, kind)
        run("mount", "-o", "loop", image, point)
        image.unlink()
        device = Path(run("findmnt", "--noheadings", "--output=SOURCE", point).strip())
        # Not every filesystem under the image supports direct I/O.
        run("losetup", "--direct-io=on", device, accept=(0, 1))
        self.sysfs = Path("/sys/block", device.name)
        self.syncs = 0

    def is_rotational(self) -> bool:
        return (self.sysfs / "queue/rotational").read_text().strip() == "1"

    def counts(self) -> Counts:
        """Syncs first, so that delayed writes count. One flush of each such sync is left out."""
        run("sync", "--file-system", self.point)
        self.syncs += 1
        fields = [int(field) for field in (self.sysfs / "stat").read_text().split()]
        return {
            "reads": fields[0],
            "written_bytes": fields[6] * SECTOR_BYTES,
            "flushes": fields[15] - self.syncs,
        }

    def unmount(self) -> None:
        run("umount", "--lazy", self.point)

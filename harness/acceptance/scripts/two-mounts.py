"""What one mount does the other sees at once. Arguments: the two mount points. Each step prints `ok NAME`."""

import ctypes
import errno
import fcntl
import mmap
import multiprocessing
import os
import struct
import sys
import time

F_OFD_GETLK, F_OFD_SETLKW = 36, 38
one, two = sys.argv[1], sys.argv[2]


def a(name):
    return os.path.join(one, name)


def b(name):
    return os.path.join(two, name)


def read(path):
    with open(path, "rb") as file:
        return file.read()


def write(path, data):
    with open(path, "wb") as file:
        file.write(data)


def same(found, expected, what):
    if found != expected:
        sys.exit(f"{what}: {found!r} instead of {expected!r}")


def ok(step):
    print("ok", step, flush=True)


def raises(error, call, what):
    try:
        call()
    except error:
        return
    sys.exit(f"{what}: no {error.__name__}")


def appender(path, word):
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
    for number in range(100):
        os.write(descriptor, f"{word} {number:04}\n".encode())
    os.close(descriptor)


def counter(path, lock, rounds):
    for _ in range(rounds):
        descriptor = os.open(path, os.O_RDWR)
        lock(descriptor, fcntl.LOCK_EX)
        value = int(os.pread(descriptor, 20, 0) or b"0")
        os.pwrite(descriptor, str(value + 1).encode(), 0)
        os.close(descriptor)


def hold_and_die(path, lock, held):
    descriptor = os.open(path, os.O_RDWR)
    lock(descriptor, fcntl.LOCK_EX)
    held.set()
    os._exit(0)


def together(target, arguments):
    processes = [multiprocessing.Process(target=target, args=each) for each in arguments]
    for process in processes:
        process.start()
    for process in processes:
        process.join(120)
        same(process.exitcode, 0, target.__name__)


write(a("first"), b"from one")
same(read(b("first")), b"from one", "read after write")
ok("written here, read there")

before = os.open(b("first"), os.O_RDONLY)
same(os.pread(before, 100, 0), b"from one", "the open descriptor")
writer = os.open(a("first"), os.O_WRONLY)
for number in range(50):
    os.pwrite(writer, f"number {number:03}".encode(), 0)
    same(os.pread(before, 100, 0), f"number {number:03}".encode(), "an open descriptor")
same(os.fstat(before).st_size, 10, "size through an open descriptor")
ok("through descriptors that were open before, unsynced")

os.ftruncate(writer, 3)
same(os.pread(before, 100, 0), b"num", "after truncation")
same(os.stat(b("first")).st_size, 3, "size after truncation")
os.ftruncate(writer, 6)
same(os.pread(before, 100, 0), b"num\0\0\0", "after growing")
os.close(writer)
ok("truncate")

os.rename(a("first"), a("second"))
raises(FileNotFoundError, lambda: os.stat(b("first")), "the old name")
same(read(b("second")), b"num\0\0\0", "the new name")
os.mkdir(b("directory"))
os.rename(a("second"), a("directory/third"))
same(os.listdir(b("directory")), ["third"], "listing")
ok("rename")

for turn in range(5):
    old, new, last = f"old-{turn}", f"new-{turn}", f"last-{turn}"
    os.makedirs(a(f"{old}/moved"))
    os.mkdir(a(new))
    os.rename(b(f"{old}/moved"), b(f"{new}/moved"))
    for attempt in range(4):
        try:
            os.rename(a(f"{new}/moved"), a(last))
            break
        except OSError as error:
            # Only while the kernel is being told (docs/reference/semantics.md).
            if error.errno != errno.ESTALE or attempt == 3:
                raise
    same(os.listdir(b(old)) + os.listdir(b(new)) + os.listdir(b(last)), [], "empty directories")
    for name in (old, new, last):
        os.rmdir(b(name))
ok("renaming what the other has moved")

os.makedirs(a("outer/inner"))
inner = os.open(a("outer/inner"), os.O_PATH)
os.rename(b("outer/inner"), b("inner"))
os.rename(b("outer"), b("inner/outer"))
try:
    os.stat("outer", dir_fd=inner)
except OSError as error:
    # The kernel still has `inner` below `outer` (docs/reference/semantics.md).
    same(error.errno, errno.ELOOP, "a directory in what was below it")
same(os.listdir(a("inner/outer")), [], "by its whole path")
os.mkdir("outer/deep", dir_fd=inner)
os.close(inner)
for name in ("inner/outer/deep", "inner/outer", "inner"):
    os.rmdir(b(name))
ok("directories that the other has nested the other way round")

os.unlink(a("directory/third"))
raises(FileNotFoundError, lambda: os.stat(b("directory/third")), "an unlinked name")
same(os.pread(before, 100, 0), b"num\0\0\0", "an unlinked file that is open there")
os.close(before)
os.rmdir(a("directory"))
raises(FileNotFoundError, lambda: os.listdir(b("directory")), "a removed directory")
ok("unlink, unlinked but open, rmdir")

write(a("log"), b"")
together(appender, [(a("log"), "one"), (b("log"), "two")])
lines = read(a("log")).decode().splitlines()
same(len(set(lines)), 200, "appended lines")
same([line for line in lines if line.startswith("one")], [f"one {n:04}" for n in range(100)], "order")
same(read(b("log")), read(a("log")), "both sides")
ok("append from both sides")

big = os.urandom(5_000_000)
write(a("big"), big)
same(read(b("big")) == big, True, "five megabytes")
with open(b("big"), "r+b") as file:
    file.seek(2_000_000)
    file.write(b"middle")
big = big[:2_000_000] + b"middle" + big[2_000_006:]
same(read(a("big")) == big, True, "after an overwrite there")
ok("large files")

for exclusive in range(20):
    made = 0
    for path in (a(f"exclusive-{exclusive}"), b(f"exclusive-{exclusive}")):
        try:
            os.close(os.open(path, os.O_CREAT | os.O_EXCL))
            made += 1
        except FileExistsError:
            pass
    same(made, 1, "exclusive creates")
ok("O_EXCL")

for name, lock in (("flock", fcntl.flock), ("fcntl", fcntl.lockf)):
    write(a("lock"), b"0")
    mine = os.open(a("lock"), os.O_RDWR)
    theirs = os.open(b("lock"), os.O_RDWR)
    lock(mine, fcntl.LOCK_EX)
    raises(BlockingIOError, lambda: lock(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB), name)
    lock(mine, fcntl.LOCK_UN)
    lock(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB)
    lock(theirs, fcntl.LOCK_UN)
    os.close(mine)
    os.close(theirs)
    together(counter, [(a("lock"), lock, 50), (b("lock"), lock, 50)])
    same(read(a("lock")), b"100", f"a counter under {name}")
    held = multiprocessing.Event()
    dying = multiprocessing.Process(target=hold_and_die, args=(a("lock"), lock, held))
    dying.start()
    held.wait(60)
    theirs = os.open(b("lock"), os.O_RDWR)
    lock(theirs, fcntl.LOCK_EX)
    os.close(theirs)
    dying.join(60)
    ok(f"{name} across mounts: excluded, waited for, freed by its owner's end")

mine = os.open(a("lock"), os.O_RDWR)
theirs = os.open(b("lock"), os.O_RDWR)
fcntl.lockf(mine, fcntl.LOCK_EX, 10, 0)
fcntl.lockf(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB, 10, 10)
raises(BlockingIOError, lambda: fcntl.lockf(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB, 10, 5), "ranges")
os.close(mine)
os.close(theirs)
ok("ranges of a file")

os.setxattr(a("log"), "user.colour", b"blue")
same(os.getxattr(b("log"), "user.colour"), b"blue", "an attribute")
os.chmod(b("log"), 0o640)
same(os.stat(a("log")).st_mode & 0o777, 0o640, "mode")
os.link(a("log"), a("log-too"))
same(os.stat(b("log")).st_nlink, 2, "links")
ok("attributes, modes, links")

write(a("mapped"), b"0" * 5000)
mine = os.open(a("mapped"), os.O_RDWR | os.O_APPEND)
with mmap.mmap(mine, 5000) as mapped:
    mapped[0:5] = b"first"
    mapped.flush()
same(os.stat(a("mapped")).st_size, 5000, "the size after a change through a mapping")
same(read(b("mapped"))[:6], b"first0", "what was changed through a mapping of a file opened to append")
os.write(mine, b"more")
same(os.stat(b("mapped")).st_size, 5004, "the size after an append")
fcntl.fcntl(mine, fcntl.F_SETFL, 0)
os.pwrite(mine, b"second", 10)
same(read(b("mapped"))[10:17], b"second0", "written in place after O_APPEND was cleared")
theirs = os.open(b("mapped"), os.O_WRONLY | os.O_APPEND)
fcntl.fcntl(mine, fcntl.F_SETFL, os.O_APPEND)
os.write(theirs, b" theirs")
os.write(mine, b" mine")
same(read(b("mapped"))[5000:], b"more theirs mine", "appended after O_APPEND was set")
os.close(theirs)
os.close(mine)
ok("O_APPEND set and cleared, mappings")

write(a("mapped"), b"0" * 8192)
mine, theirs = os.open(a("mapped"), os.O_RDWR), os.open(b("mapped"), os.O_RDWR)
with mmap.mmap(mine, 8192) as mapped:
    for number in range(20):
        word = f"{number:03}".encode()
        mapped[0:3] = word
        same(os.pread(theirs, 3, 0), word, "stored through a mapping, read there")
        # Nobody but the kernel knows of this one when the other writes.
        mapped[3:6] = word
        os.pwrite(theirs, word, 4096)
        same(os.pread(mine, 3, 4096), word, "written there, read beside a mapping")
        same(os.pread(theirs, 6, 0), word + word, "both stores")
os.close(theirs)
os.close(mine)
ok("stores through a mapping between the other's writes")

# As O_DIRECT wants it: whole pages. The kernel sends a megabyte at a time.
pages = mmap.mmap(-1, (3 * 256 + 1) * 4096)
for at in range(0, len(pages), 4096):
    pages[at : at + 8] = struct.pack("q", at)
for _ in range(10):
    write(a("direct"), b"")
    mine = os.open(a("direct"), os.O_WRONLY | os.O_DIRECT | os.O_APPEND)
    same(os.write(mine, pages), len(pages), "one large append")
    os.close(mine)
    same(read(b("direct")) == pages[:], True, "its order")
mine = os.open(a("direct"), os.O_WRONLY | os.O_DIRECT)
with open(b("direct"), "ab") as theirs:
    theirs.write(b"more")
raises(OSError, lambda: os.pwrite(mine, pages, 1 << 62), "a write beyond the end of all files")
same(read(b("direct")) == pages[:] + b"more", True, "what the other had appended before that failed")
os.close(mine)
ok("O_DIRECT")


def recorder(path, letter):
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
    for _ in range(60):
        os.write(descriptor, b"<" + letter * 69998 + b">")
    os.close(descriptor)


write(a("records"), b"")
writers = [
    multiprocessing.Process(target=recorder, args=(path("records"), letter))
    for path, letter in ((a, b"a"), (b, b"b"))
]
for writer in writers:
    writer.start()
for writer in writers:
    writer.join()
found = read(a("records"))
whole = sum(found.count(b"<" + letter * 69998 + b">") for letter in (b"a", b"b"))
same((len(found), whole), (120 * 70000, 120), "records appended whole")
ok("appends are whole")

write(a("image"), b"0")
for _ in range(3):
    for path in (a("image"), b("image")):
        # Those of the open file itself, which end with it (fcntl_locking(2)).
        descriptor = os.open(path, os.O_RDWR)
        lock = struct.pack("hhqqi", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
        fcntl.fcntl(descriptor, F_OFD_SETLKW, lock)
        os.close(descriptor)
ok("locks of open files end with them")

# The kernel gives each the name of the one before, whose RELEASE may be late on a busy machine.
write(a("reopened"), b"")
watch = os.open(a("reopened"), os.O_RDWR)
for _ in range(1000):
    descriptor = os.open(a("reopened"), os.O_RDWR)
    fcntl.fcntl(descriptor, F_OFD_SETLKW, lock)
    time.sleep(0.002)
    held = struct.unpack("hhqqi", fcntl.fcntl(watch, F_OFD_GETLK, lock))[0]
    same(held, fcntl.F_WRLCK, "the lock of a file that was opened anew")
    os.close(descriptor)
os.close(watch)
ok("and not with the one before")

with open(a("older"), "wb") as older:
    older.write(b"x" * 10000)
    older.flush()
    written = os.fstat(older.fileno())
    write(a("newer"), b"")
    same(written.st_blocks > 0, True, "blocks of what is not saved yet")
    os.fsync(older.fileno())
    same(os.fstat(older.fileno()).st_mtime_ns, written.st_mtime_ns, "time after fsync")
same(os.stat(b("older")).st_mtime_ns, written.st_mtime_ns, "time there")
same(os.stat(b("newer")).st_mtime_ns >= written.st_mtime_ns, True, "order of times")
ok("a file was changed when it was written, not when it was saved")

write(b("current"), b"old")
found = os.open(a("current"), os.O_PATH)
write(b("next"), b"new")
os.rename(b("next"), b("current"))
said, patience = None, time.monotonic() + 20
while said is None and time.monotonic() < patience:
    try:
        os.fstat(found)
        time.sleep(0.1)
    except OSError as error:
        said = error.errno
same(said, errno.ESTALE, "a file that was replaced after its name was looked up")
os.close(found)
ok("a replaced file is stale, not missing")

# Some of these directories are in another region than the file: their listings come without its attributes.
write(a("mapped-far"), b"x" * 65536)
for number in range(40):
    os.mkdir(a(f"far{number}"))
    os.link(a("mapped-far"), a(f"far{number}/link"))
with open(a("mapped-far"), "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
    for number in range(40):
        found = [(entry.name, entry.inode()) for entry in os.scandir(a(f"far{number}"))]
        same(mapping[60000:60001], b"x", "a mapped file after a listing")
        same(found, [("link", os.fstat(file.fileno()).st_ino)], "a link from another region")
for number in range(40):
    os.unlink(a(f"far{number}/link"))
    os.rmdir(a(f"far{number}"))
ok("a listing leaves a mapped file alone")

os.mkdir(a("going"))
mine = os.open(a("going"), os.O_RDONLY | os.O_DIRECTORY)
os.rmdir(b("going"))
for _ in range(30):
    time.sleep(0.1)
    same(os.fstat(mine).st_nlink < 2 and os.listdir(mine), [], "an open directory that was removed")
os.close(mine)
ok("a removed directory that is open")


def exchange_or_stay(exchanges):
    at_cwd, rename_exchange = -100, 2
    renameat2, until = ctypes.CDLL(None).renameat2, time.monotonic() + 8
    while time.monotonic() < until:
        if exchanges:
            renameat2(at_cwd, b("x").encode(), at_cwd, b("y").encode(), rename_exchange)
        else:
            # ESTALE when the name has changed under it twice.
            renameat2(at_cwd, a("x").encode(), at_cwd, a("x").encode(), 0)


os.mkdir(a("x"))
os.mkdir(a("y"))
both = [os.open(a(name), os.O_RDONLY | os.O_DIRECTORY) for name in "xy"]
together(exchange_or_stay, [(True,), (False,)])
for directory in both:
    os.mkdir("inside", dir_fd=directory)
    os.rmdir("inside", dir_fd=directory)
    os.close(directory)
os.rmdir(b("x"))
os.rmdir(b("y"))
ok("a name that is renamed to itself hides no directory")

for name in os.listdir(two):
    os.unlink(b(name))
same(os.listdir(one), [], "what is left")
ok("removed there, gone here")
print("both done")

"""Runs a program under a seccomp filter that fails the ioctl FUSE_DEV_IOC_CLONE with ENOTTY.

Usage: without_fuse_clone.py PROGRAM [ARGUMENT...]
"""

import ctypes
import errno
import os
import struct
import sys

SYS_IOCTL = {"x86_64": 16, "aarch64": 29}[os.uname().machine]
FUSE_DEV_IOC_CLONE = 0x8004E500
# From linux/bpf_common.h, linux/seccomp.h and linux/prctl.h.
LOAD_WORD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
NUMBER_OFFSET, SECOND_ARGUMENT_OFFSET = 0, 24
SECCOMP_RET_ERRNO, SECCOMP_RET_ALLOW = 0x00050000, 0x7FFF0000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2

# Opcode, instructions to skip if true, instructions to skip if false, operand.
FILTER = [
    (LOAD_WORD, 0, 0, NUMBER_OFFSET),
    (JUMP_IF_EQUAL, 0, 3, SYS_IOCTL),
    (LOAD_WORD, 0, 0, SECOND_ARGUMENT_OFFSET),
    (JUMP_IF_EQUAL, 0, 1, FUSE_DEV_IOC_CLONE),
    (RETURN, 0, 0, SECCOMP_RET_ERRNO | errno.ENOTTY),
    (RETURN, 0, 0, SECCOMP_RET_ALLOW),
]


def prctl(option: int, first: int, second: int = 0) -> None:
    """Calls prctl(2), and raises its error."""
    arguments = [ctypes.c_ulong(value) for value in (first, second, 0, 0)]
    if ctypes.CDLL(None, use_errno=True).prctl(option, *arguments) != 0:
        raise OSError(ctypes.get_errno(), f"prctl option {option} failed")


code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in FILTER))
program = ctypes.create_string_buffer(struct.pack("HP", len(FILTER), ctypes.addressof(code)))
prctl(PR_SET_NO_NEW_PRIVS, 1)
prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(program))
os.execv(sys.argv[1], sys.argv[1:])

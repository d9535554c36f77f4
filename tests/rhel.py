"""How RHEL differs from the systems that the tests run on, according to its source."""

import tarfile
from pathlib import Path
from typing import Final

from holdfast.services.laboratory.stack.nats_server import find_nats_binary

# @system-service of RHEL 8's systemd (src/shared/seccomp-util.c), without the calls that only 32-bit systems have.
# It has nothing newer than statx: no io_uring, rseq, clone3, close_range, faccessat2 or pidfd.
SYSTEM_CALLS_OF_RHEL_8: Final = """
    accept accept4 access add_key alarm arch_prctl bind brk capget capset chdir chmod chown clock_getres clock_gettime
    clock_nanosleep clone close connect copy_file_range creat dup dup2 dup3 epoll_create epoll_create1 epoll_ctl
    epoll_pwait epoll_wait eventfd eventfd2 execve execveat exit exit_group faccessat fadvise64 fallocate fchdir fchmod
    fchmodat fchown fchownat fcntl fdatasync fgetxattr flistxattr flock fork fremovexattr fsetxattr fstat fstatfs fsync
    ftruncate futex futimesat get_mempolicy get_robust_list get_thread_area getcpu getcwd getdents getdents64 getegid
    geteuid getgid getgroups getitimer getpeername getpgid getpgrp getpid getppid getpriority getrandom getresgid
    getresuid getrlimit getrusage getsid getsockname getsockopt gettid gettimeofday getuid getxattr inotify_add_watch
    inotify_init inotify_init1 inotify_rm_watch io_cancel io_destroy io_getevents io_setup io_submit ioctl ioprio_get
    ioprio_set kcmp keyctl kill lchown lgetxattr link linkat listen listxattr llistxattr lremovexattr lseek lsetxattr
    lstat madvise mbind membarrier memfd_create migrate_pages mincore mkdir mkdirat mknod mknodat mlock mlock2 mlockall
    mmap move_pages mprotect mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedsend mq_unlink mremap msgctl msgget
    msgrcv msgsnd msync munlock munlockall munmap name_to_handle_at nanosleep newfstatat open openat pause personality
    pipe pipe2 poll ppoll prctl pread64 preadv preadv2 prlimit64 process_vm_readv process_vm_writev pselect6 pwrite64
    pwritev pwritev2 read readahead readlink readlinkat readv recvfrom recvmmsg recvmsg remap_file_pages removexattr
    rename renameat renameat2 request_key restart_syscall rmdir rt_sigaction rt_sigpending rt_sigprocmask
    rt_sigqueueinfo rt_sigreturn rt_sigsuspend rt_sigtimedwait rt_tgsigqueueinfo sched_get_priority_max
    sched_get_priority_min sched_getaffinity sched_getattr sched_getparam sched_getscheduler sched_rr_get_interval
    sched_setaffinity sched_setattr sched_setparam sched_setscheduler sched_yield select semctl semget semop semtimedop
    sendfile sendmmsg sendmsg sendto set_mempolicy set_robust_list set_thread_area set_tid_address setfsgid setfsuid
    setgid setgroups setitimer setns setpgid setpriority setregid setresgid setresuid setreuid setrlimit setsid
    setsockopt setuid setxattr shmat shmctl shmdt shmget shutdown sigaltstack signalfd signalfd4 socket socketpair
    splice stat statfs statx symlink symlinkat sync sync_file_range syncfs sysinfo tee tgkill time timer_create
    timer_delete timer_getoverrun timer_gettime timer_settime timerfd_create timerfd_gettime timerfd_settime times tkill
    truncate umask uname unlink unlinkat unshare userfaultfd utime utimensat utimes vfork vmsplice wait4 waitid write
    writev
"""

# In FIPS mode, RHEL's own Python has OpenSSL's constructors. They take no parameters of BLAKE2, and refuse a use for
# security. That affects an installation with pip, and not the RPM.
_FIPS_HASHLIB: Final = """
import hashlib

def restrict(name, new=hashlib.new):
    def construct(string=b"", *, usedforsecurity=True):
        if usedforsecurity:
            raise ValueError("[digital envelope routines] unsupported")
        return new(name, string)
    return construct

refused = {name: restrict(name) for name in ("blake2b", "blake2s", "md5")}
vars(hashlib).update(refused)
hashlib.new = lambda name, *data, new=hashlib.new, **options: (
    refused[name](*data, **options) if name in refused else new(name, *data, **options)
)
"""


def write_fips_module(directory: Path, name: str) -> Path:
    """Write a module whose import makes `hashlib` behave as that of RHEL in FIPS mode, and return its file."""
    file = directory / f"{name}.py"
    file.write_text(_FIPS_HASHLIB)
    return file


def write_nats_archive(directory: Path, name: str = "nats-server-v2.15.1-linux-amd64") -> Path:
    """Pack the tests' nats-server, which is static too, as the NATS project does. The RPM for RHEL 8 needs that."""
    file = directory / f"{name}.tar.gz"
    with tarfile.open(file, "w:gz", compresslevel=0, dereference=True) as archive:
        archive.add(find_nats_binary(), f"{name}/nats-server")
        archive.add(Path(__file__).parents[1] / "LICENSE", f"{name}/LICENSE")
    return file

/* Injects disk errors into a program and its child processes. Loaded with LD_PRELOAD, this library wraps the C
   library's functions that change files below FAIL_FOLDER, counts the calls, and makes call number FAIL_AT fail:

     FAIL_KIND=full    From call FAIL_AT on, every call that needs space fails with ENOSPC. If call FAIL_AT is a write,
                       it writes half of its data instead, like a short write on Linux.
     FAIL_KIND=write   Write number FAIL_AT fails with EIO and writes nothing.
     FAIL_KIND=sync    Sync number FAIL_AT fails with EIO and syncs nothing. As on Linux, the next sync succeeds.

   FAIL_COUNT names an 8-byte file that holds the call count, which all processes share. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

enum { FULL = 1, WRITE = 2, SYNC = 4 };

static const char *folder;
static unsigned long *count;
static unsigned long fail_at;
static int kind;
static __thread int first;  /* whether this thread's last failure was call FAIL_AT itself */

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static int ready(void) {
    if (count) return 1;
    const char *file = getenv("FAIL_COUNT"), *name = getenv("FAIL_KIND");
    if (!file || !name) return 0;
    int fd = REAL(open)(file, O_RDWR | O_CLOEXEC);
    if (fd < 0) return 0;
    void *page = mmap(NULL, sizeof *count, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (page == MAP_FAILED) return 0;
    folder = getenv("FAIL_FOLDER");
    fail_at = strtoul(getenv("FAIL_AT"), NULL, 10);
    kind = !strcmp(name, "full") ? FULL : !strcmp(name, "write") ? WRITE : SYNC;
    count = page;
    return 1;
}

/* Returns whether this call must fail, and sets errno if so. `kinds` is the mask of faults that apply to the call. */
static int fails_at(const char *path, int kinds) {
    if (!ready() || !(kinds & kind) || strncmp(path, folder, strlen(folder))) return 0;
    unsigned long number = __sync_add_and_fetch(count, 1);
    if (!fail_at || (kind == FULL ? number < fail_at : number != fail_at)) return 0;
    first = number == fail_at;
    errno = kind == FULL ? ENOSPC : EIO;
    return 1;
}

static int fails(int fd, int kinds) {
    if (!ready()) return 0;
    char link[32], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t size = readlink(link, path, sizeof path - 1);
    if (size < 0) return 0;
    path[size] = 0;
    return fails_at(path, kinds);
}

/* A write to a file that was opened with O_DSYNC, or with RWF_DSYNC, is a sync, too. */
static int writes(int fd, int flags) {
    return FULL | WRITE | (flags & RWF_DSYNC || fcntl(fd, F_GETFL) & O_DSYNC ? SYNC : 0);
}

/* The first statement of each write wrapper. `half` is the call that writes only half of the first buffer. */
#define MAY_FAIL(flags, half) \
    if (fails(fd, writes(fd, flags))) return kind == FULL && first ? half : -1
#define HALF(part) (&(struct iovec){(part)->iov_base, (part)->iov_len / 2})

ssize_t write(int fd, const void *data, size_t size) {
    MAY_FAIL(0, REAL(write)(fd, data, size / 2));
    return REAL(write)(fd, data, size);
}
ssize_t writev(int fd, const struct iovec *parts, int number) {
    MAY_FAIL(0, REAL(writev)(fd, HALF(parts), 1));
    return REAL(writev)(fd, parts, number);
}
ssize_t pwrite(int fd, const void *data, size_t size, off_t at) {
    MAY_FAIL(0, REAL(pwrite)(fd, data, size / 2, at));
    return REAL(pwrite)(fd, data, size, at);
}
ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) {
    MAY_FAIL(0, REAL(pwrite64)(fd, data, size / 2, at));
    return REAL(pwrite64)(fd, data, size, at);
}
ssize_t pwritev(int fd, const struct iovec *parts, int number, off_t at) {
    MAY_FAIL(0, REAL(pwritev)(fd, HALF(parts), 1, at));
    return REAL(pwritev)(fd, parts, number, at);
}
ssize_t pwritev64(int fd, const struct iovec *parts, int number, off64_t at) {
    MAY_FAIL(0, REAL(pwritev64)(fd, HALF(parts), 1, at));
    return REAL(pwritev64)(fd, parts, number, at);
}
ssize_t pwritev2(int fd, const struct iovec *parts, int number, off_t at, int flags) {
    MAY_FAIL(flags, REAL(pwritev2)(fd, HALF(parts), 1, at, flags));
    return REAL(pwritev2)(fd, parts, number, at, flags);
}
ssize_t pwritev64v2(int fd, const struct iovec *parts, int number, off64_t at, int flags) {
    MAY_FAIL(flags, REAL(pwritev64v2)(fd, HALF(parts), 1, at, flags));
    return REAL(pwritev64v2)(fd, parts, number, at, flags);
}
int fsync(int fd) { return fails(fd, SYNC) ? -1 : REAL(fsync)(fd); }
int fdatasync(int fd) { return fails(fd, SYNC) ? -1 : REAL(fdatasync)(fd); }
int posix_fallocate(int fd, off_t at, off_t size) {
    return fails(fd, FULL) ? errno : REAL(posix_fallocate)(fd, at, size);
}
int posix_fallocate64(int fd, off64_t at, off64_t size) {
    return fails(fd, FULL) ? errno : REAL(posix_fallocate64)(fd, at, size);
}
int mkdir(const char *path, mode_t mode) { return fails_at(path, FULL) ? -1 : REAL(mkdir)(path, mode); }

static int creates(const char *path, int flags) {
    return flags & O_CREAT && access(path, F_OK) && fails_at(path, FULL);
}
#define OPEN(name)                                            \
    int name(const char *path, int flags, ...) {              \
        va_list more;                                         \
        va_start(more, flags);                                \
        mode_t mode = flags & O_CREAT ? va_arg(more, int) : 0; \
        va_end(more);                                         \
        return creates(path, flags) ? -1 : REAL(name)(path, flags, mode); \
    }
OPEN(open)
OPEN(open64)

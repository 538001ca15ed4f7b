/* A disk that fills up or hangs, without the right to mount one. It is preloaded into a relay, and
   holds the files under HISTORY_DISK_FOLDER. The first byte of the file HISTORY_DISK is its state:
   'f' full, 'c' full for RocksDB's compactions alone, as if it filled just after each look at its
   free space, 's' syncs hang, 'w' writes hang too, anything else healthy.
   HISTORY_DISK_BYTES, unless it is 0, is the size of its volume. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <unistd.h>

#define BLOCK 4096
#define CALL(name, ...) \
    ({ static __typeof__(name) *real; if (!real) real = dlsym(RTLD_NEXT, #name); real(__VA_ARGS__); })

static const volatile char *state = "-";
static const char *folder;
static unsigned long long volume_bytes;

__attribute__((constructor)) static void attach(void) {
    int file = open(getenv("HISTORY_DISK"), O_RDONLY);
    folder = getenv("HISTORY_DISK_FOLDER");
    volume_bytes = strtoull(getenv("HISTORY_DISK_BYTES"), NULL, 10);
    state = mmap(NULL, 1, PROT_READ, MAP_SHARED, file, 0);
    if (state == MAP_FAILED) abort();
    close(file);
}

static int holds(const char *path) { return strncmp(path, folder, strlen(folder)) == 0; }

static int holds_file(int file) {
    char link[32], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && holds(path);
}

static void hang(int file, const char *states) {
    while (strchr(states, *state) && holds_file(file)) usleep(50000);
}

static int is_full(void) {
    char name[16];
    if (*state != 'c') return *state == 'f';
    return !pthread_getname_np(pthread_self(), name, sizeof name) && strstr(name, "rocksdb:low");
}

/* As on a real disk, a write into blocks that the file has still succeeds. */
static int refuses(int file, off_t offset, size_t bytes) {
    struct stat found;
    hang(file, "w");
    if (!is_full() || !holds_file(file) || fstat(file, &found)) return 0;
    if (offset < 0) offset = fcntl(file, F_GETFL) & O_APPEND ? found.st_size : lseek(file, 0, SEEK_CUR);
    if (offset + (off_t)bytes <= (found.st_size + BLOCK - 1) / BLOCK * BLOCK) return 0;
    errno = ENOSPC;
    return 1;
}

int fsync(int file) { hang(file, "sw"); return CALL(fsync, file); }
int fdatasync(int file) { hang(file, "sw"); return CALL(fdatasync, file); }

ssize_t write(int file, const void *data, size_t bytes) {
    return refuses(file, -1, bytes) ? -1 : CALL(write, file, data, bytes);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    size_t bytes = 0;
    for (int each = 0; each < count; each++) bytes += parts[each].iov_len;
    return refuses(file, -1, bytes) ? -1 : CALL(writev, file, parts, count);
}

/* Python calls the functions that end in 64, and RocksDB the others. */
#define BY_WIDTH(width) \
    ssize_t pwrite##width(int file, const void *data, size_t bytes, off##width##_t offset) { \
        return refuses(file, offset, bytes) ? -1 : CALL(pwrite##width, file, data, bytes, offset); \
    } \
    int statvfs##width(const char *path, struct statvfs##width *found) { \
        int result = CALL(statvfs##width, path, found); \
        if (result == 0 && volume_bytes && found->f_blocks > volume_bytes / found->f_frsize) \
            found->f_blocks = found->f_bavail = found->f_bfree = volume_bytes / found->f_frsize; \
        if (result == 0 && *state == 'f' && holds(path)) found->f_bavail = found->f_bfree = 0; \
        return result; \
    }
BY_WIDTH()
BY_WIDTH(64)

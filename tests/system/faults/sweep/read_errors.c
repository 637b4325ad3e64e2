// A library for LD_PRELOAD that fails the reads of one file or of some sectors with EIO.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <unistd.h>

#define PATH_BYTES 4096
#define SECTOR_BYTES 4096
#define SECTORS_MAX 64

// The sweep writes to the same file (see read_errors.py).
static struct {
  _Atomic uint64_t enabled;
  _Atomic uint64_t failed_reads;
  char path[PATH_BYTES];
  struct {
    _Atomic uint64_t inode;  // This is 0 for an unused entry.
    int64_t offset;
  } sectors[SECTORS_MAX];
} *shared;

__attribute__((constructor)) static void map_control_file(void) {
  int descriptor = open(getenv("READ_ERRORS_FILE"), O_RDWR);
  shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, descriptor, 0);
  if (shared == MAP_FAILED) {
    abort();
  }
  close(descriptor);
}

// Returns the index of a bad sector that an access touches, or -1. With `must_cover`, the access
// must include all bytes that the file has in that sector. An offset of -1 is the file position.
static int find_sector(int descriptor, off64_t offset, size_t count, bool must_cover) {
  struct stat status;
  if (shared == NULL || !shared->enabled || fstat(descriptor, &status) ||
      !S_ISREG(status.st_mode)) {
    return -1;
  }
  for (int index = 0; index < SECTORS_MAX; index++) {
    if (shared->sectors[index].inode != status.st_ino) {
      continue;
    }
    off64_t start = offset < 0 ? lseek(descriptor, 0, SEEK_CUR) : offset;
    off64_t end = start + (off64_t)count;
    off64_t bad_start = shared->sectors[index].offset;
    off64_t bad_end = MIN(bad_start + SECTOR_BYTES, status.st_size);
    if (must_cover ? start <= bad_start && end >= bad_end : start < bad_end && end > bad_start) {
      return index;
    }
  }
  return -1;
}

// A disk remaps a bad sector when all of it is written.
static void remap_sector(int descriptor, off64_t offset, size_t count) {
  int index = find_sector(descriptor, offset, count, true);
  if (index >= 0) {
    shared->sectors[index].inode = 0;
  }
}

static bool is_failing_file(int descriptor) {
  char link[32];
  char path[PATH_BYTES] = {0};
  snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
  return shared->path[0] && readlink(link, path, sizeof path - 1) >= 0 &&
         strcmp(path, shared->path) == 0;
}

static bool must_fail(int descriptor, off64_t offset, size_t count) {
  if (shared == NULL || !shared->enabled) {
    return false;
  }
  if (!is_failing_file(descriptor) && find_sector(descriptor, offset, count, false) < 0) {
    return false;
  }
  shared->failed_reads++;
  errno = EIO;
  return true;
}

// Declares `original` as the function of the C library that has this name.
#define FIND_ORIGINAL(name)             \
  static __typeof__(name) *original;    \
  if (original == NULL) {               \
    original = dlsym(RTLD_NEXT, #name); \
  }

ssize_t read(int descriptor, void *buffer, size_t count) {
  FIND_ORIGINAL(read)
  return must_fail(descriptor, -1, count) ? -1 : original(descriptor, buffer, count);
}

ssize_t pread64(int descriptor, void *buffer, size_t count, off64_t offset) {
  FIND_ORIGINAL(pread64)
  return must_fail(descriptor, offset, count) ? -1 : original(descriptor, buffer, count, offset);
}

ssize_t pread(int descriptor, void *buffer, size_t count, off_t offset) {
  return pread64(descriptor, buffer, count, offset);
}

// RocksDB reads its logs and CURRENT with this function, whose own call of read(2) is internal.
size_t(fread_unlocked)(void *buffer, size_t size, size_t count, FILE *stream) {
  FIND_ORIGINAL(fread_unlocked)
  bool fails = must_fail(fileno(stream), ftello(stream), size * count);
  return fails ? 0 : original(buffer, size, count, stream);
}

ssize_t write(int descriptor, const void *buffer, size_t count) {
  FIND_ORIGINAL(write)
  remap_sector(descriptor, -1, count);
  return original(descriptor, buffer, count);
}

ssize_t pwrite64(int descriptor, const void *buffer, size_t count, off64_t offset) {
  FIND_ORIGINAL(pwrite64)
  remap_sector(descriptor, offset, count);
  return original(descriptor, buffer, count, offset);
}

// A library for LD_PRELOAD that delays and counts pread(2), with which RocksDB reads its files.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

// The benchmark maps the same file (see read_delay.py).
static struct {
  _Atomic uint64_t delay_us;
  _Atomic uint64_t reads;
  _Atomic uint64_t blocking_reads;
} *shared;

static int (*holds_gil)(void);

__attribute__((constructor)) static void map_counters(void) {
  int descriptor = open(getenv("READ_DELAY_FILE"), O_RDWR);
  shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, descriptor, 0);
  if (shared == MAP_FAILED) {
    abort();
  }
  close(descriptor);
  holds_gil = dlsym(RTLD_DEFAULT, "PyGILState_Check");
}

ssize_t pread64(int descriptor, void *buffer, size_t count, off64_t offset) {
  if (shared != NULL && shared->delay_us > 0) {
    shared->reads++;
    // The event loop runs on the main thread, and cannot run while another thread has the GIL.
    if (gettid() == getpid() || holds_gil == NULL || holds_gil()) {
      shared->blocking_reads++;
    }
    usleep(shared->delay_us);
  }
  return syscall(SYS_pread64, descriptor, buffer, count, offset);
}

ssize_t pread(int descriptor, void *buffer, size_t count, off_t offset) {
  return pread64(descriptor, buffer, count, offset);
}

// The C interface of the native core, which library.py calls. Each function is pure and maps input
// bytes to output bytes.

#include <exception>

#include "deliveries.h"
#include "mime/derive.h"
#include "results.h"
#include "state/machine.h"

// GCC 14 calls this function when an exception leaves a noexcept function. The libstdc++ of Debian 12
// lacks it, and a bundle that is built on Debian 13 must work there.
#if __GNUC__ >= 14
extern "C" [[gnu::weak]] void __cxa_call_terminate(void*) noexcept { std::terminate(); }
asm(".hidden __cxa_call_terminate");
#endif

enum Status : int { DONE, UNSUPPORTED, FAILED };

struct Output {
  Status status;
  const char* data;
  size_t size;
  string* owner;  // The caller passes this to mailraft_free.
};

// AddressSanitizer cannot check bounds inside Python's memory, so sanitized builds copy the input.
#ifdef __SANITIZE_ADDRESS__
#define INPUT(first, size) Bytes(size ? vector<char>(first, first + size).data() : "", size)
#else
#define INPUT(first, size) Bytes(first, size)
#endif

template <class Work>
static Output run_guarded(Work work) noexcept {
  try {
    auto* output = new string(work());
    return {DONE, output->data(), output->size(), output};
  } catch (Unsupported) {
    return {UNSUPPORTED, nullptr, 0, nullptr};
  } catch (const std::exception&) {  // Out of memory, or a failed bounds check.
    return {FAILED, nullptr, 0, nullptr};
  }
}

#ifndef MAILRAFT_BUILD_ID  // setup.py defines this (see build_id.py).
#define MAILRAFT_BUILD_ID ""
#endif

#pragma GCC visibility push(default)
extern "C" {

const char* mailraft_build_id() { return MAILRAFT_BUILD_ID; }

Output mailraft_apply(const char* payload, size_t size, const char* rows, size_t rows_size) {
  return run_guarded([=] { return machine::apply(INPUT(payload, size), INPUT(rows, rows_size)); });
}

Output mailraft_check(const char* request, size_t size, size_t first) {
  return run_guarded([=] { return deliveries::check(INPUT(request, size), first); });
}

Output mailraft_commands(const char* request, size_t size, const char* run, size_t run_size) {
  return run_guarded(
      [=] { return deliveries::commands(INPUT(request, size), INPUT(run, run_size)); });
}

Output mailraft_derive(const char* raw, size_t size) {
  return run_guarded([=] { return mime::derive(INPUT(raw, size)); });
}

Output mailraft_results(const char* reply, size_t size) {
  return run_guarded([=] { return results::build(INPUT(reply, size)); });
}

void mailraft_free(string* owner) { delete owner; }
}
#pragma GCC visibility pop

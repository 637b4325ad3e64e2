// The C interface of the core, which library.py calls. Pure functions from bytes to bytes.

#include <exception>

#include "mime/derive.h"
#include "results.h"
#include "state/machine.h"

enum Status : int { DONE, UNUSUAL, FAILED };

struct Output {
  Status status;
  const char* data;
  size_t size;
  string* owner;  // for mailraft_free
};

template <class Work>
static Output output_of(Work work) noexcept {
  try {
    auto* made = new string(work());
    return {DONE, made->data(), made->size(), made};
  } catch (Unusual) {
    return {UNUSUAL, nullptr, 0, nullptr};
  } catch (const std::exception&) {  // no memory, or a bug that a bounds check caught
    return {FAILED, nullptr, 0, nullptr};
  }
}

#pragma GCC visibility push(default)
extern "C" {

Output mailraft_apply(const char* payload, size_t size, const char* rows, size_t rows_size) {
  return output_of([=] { return machine::apply({payload, size}, {rows, rows_size}); });
}

Output mailraft_derive(const char* raw, size_t size) {
  return output_of([=] { return mime::derive({raw, size}); });
}

Output mailraft_results(const char* reply, size_t size) {
  return output_of([=] { return results::of({reply, size}); });
}

void mailraft_free(string* owner) { delete owner; }
}
#pragma GCC visibility pop

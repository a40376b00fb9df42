// Device memory, pinned memory and copies.
//
// Device addresses lie in a range without access. Their bytes are at the same offset in a second
// range. A forked child has neither.
#include <cuda.h>
#include <sys/mman.h>

#include <cstring>
#include <map>
#include <mutex>

#include "emulator.h"

namespace emulator {
namespace {

constexpr size_t RANGE_BYTES = 2ul << 40, GRANULE_BYTES = 2 << 20;
constexpr size_t STAGING_BYTES = 64 << 10;  // A larger copy from pageable memory waits for its stream.
constexpr int PINNED = -1, PAGEABLE = -2, PRIVATE = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;

struct Region {
  size_t bytes;
  int place;  // a device, or PINNED
};

char* device_range;
std::mutex mutex;
auto& regions = *new std::map<const char*, Region>;

size_t rounded(size_t bytes) { return (bytes + GRANULE_BYTES - 1) / GRANULE_BYTES * GRANULE_BYTES; }

// Addresses are not used twice, so a kernel that reads freed memory gets zeros.
char* new_addresses(size_t bytes) {
  static std::atomic<size_t> used;
  size_t offset = used.fetch_add(rounded(bytes));
  return offset + bytes > RANGE_BYTES ? nullptr : device_range + offset;
}

void add_region(const void* start, size_t bytes, int place) {
  if (place != PINNED) mprotect(bytes_at(start), bytes, PROT_READ | PROT_WRITE);
  std::lock_guard lock(mutex);
  regions[static_cast<const char*>(start)] = {bytes, place};
}

Region remove_region(const void* start) {
  std::lock_guard lock(mutex);
  auto found = regions.extract(static_cast<const char*>(start));
  if (!found) return {0, PAGEABLE};
  if (found.mapped().place != PINNED) madvise(bytes_at(start), found.mapped().bytes, MADV_DONTNEED);
  return found.mapped();
}

int place_of(const void* address) {
  std::lock_guard lock(mutex);
  auto after = regions.upper_bound(static_cast<const char*>(address));
  if (after == regions.begin()) return PAGEABLE;
  auto& [start, region] = *std::prev(after);
  return address < start + region.bytes ? region.place : PAGEABLE;
}

cudaError_t before_allocation() { return use_device() ?: forbid_during_capture(); }

// Freeing memory waits for all of a device's streams.
cudaError_t before_release(const void* address) {
  RETURN_ERROR(before_allocation());
  if (address) drain_device(place_of(address) >= 0 ? place_of(address) : current_device());
  return cudaSuccess;
}

}  // namespace

void reserve_addresses() {
  void* start = mmap(nullptr, 2 * RANGE_BYTES + GRANULE_BYTES, PROT_NONE, PRIVATE, -1, 0);
  if (start == MAP_FAILED) perror("cuda emulator"), abort();
  device_range = reinterpret_cast<char*>(rounded(uintptr_t(start)));
  madvise(device_range, 2 * RANGE_BYTES, MADV_DONTFORK);
}

void* bytes_at(const void* address) {
  bool is_on_device = device_range && uintptr_t(address) - uintptr_t(device_range) < RANGE_BYTES;
  return const_cast<char*>(static_cast<const char*>(address)) + (is_on_device ? RANGE_BYTES : 0);
}

}  // namespace emulator

using namespace emulator;

extern "C" {

cudaError_t cudaMalloc(void** address, size_t bytes) {
  RETURN_ERROR(before_allocation());
  if (!take_memory(gpu_of(current_device()), bytes)) return report(cudaErrorMemoryAllocation);
  counts.allocations++;
  if ((*address = bytes ? new_addresses(bytes) : nullptr)) add_region(*address, bytes, current_device());
  return cudaSuccess;
}
cudaError_t cudaFree(void* address) {
  RETURN_ERROR(before_release(address));
  if (Region region = remove_region(address); region.place >= 0) take_memory(gpu_of(region.place), -region.bytes);
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** address, size_t bytes, unsigned) {
  RETURN_ERROR(before_allocation());
  *address = mmap(nullptr, bytes ?: 1, PROT_READ | PROT_WRITE, PRIVATE, -1, 0);
  if (*address == MAP_FAILED) return report(cudaErrorMemoryAllocation);
  return add_region(*address, bytes ?: 1, PINNED), cudaSuccess;
}
cudaError_t cudaMallocHost(void** address, size_t bytes) { return cudaHostAlloc(address, bytes, 0); }
cudaError_t cudaFreeHost(void* address) {
  RETURN_ERROR(before_release(address));
  return munmap(address, remove_region(address).bytes), cudaSuccess;
}
cudaError_t cudaHostRegister(void* address, size_t bytes, unsigned) {
  RETURN_ERROR(before_allocation());
  if (place_of(address) != PAGEABLE) return report(cudaErrorHostMemoryAlreadyRegistered);
  return add_region(address, bytes, PINNED), cudaSuccess;
}
cudaError_t cudaHostUnregister(void* address) {
  RETURN_ERROR(before_release(address));
  return remove_region(address).bytes ? cudaSuccess : report(cudaErrorHostMemoryNotRegistered);
}

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  RETURN_ERROR(use_device());
  *total = capacity();
  return *free = std::max<int64_t>(0, capacity() - bytes_in_use(gpu_of(current_device()))), cudaSuccess;
}
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* out, const void* address) {
  RETURN_ERROR(start_driver());
  void* same = const_cast<void*>(address);
  switch (int place = place_of(address)) {
    case PAGEABLE: return *out = {cudaMemoryTypeUnregistered, cudaInvalidDeviceId, nullptr, same}, cudaSuccess;
    case PINNED: return *out = {cudaMemoryTypeHost, current_device(), same, same}, cudaSuccess;
    default: return *out = {cudaMemoryTypeDevice, place, same, nullptr}, cudaSuccess;
  }
}

// These follow the section "API synchronization behavior" of the runtime's manual.
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t bytes, cudaMemcpyKind, cudaStream_t handle) {
  RETURN_ERROR(use_device());
  if (!bytes) return cudaSuccess;
  Stream* stream = find_stream(handle);
  bool is_to_pageable = place_of(to) == PAGEABLE, is_from_pageable = place_of(from) == PAGEABLE;
  counts.copied_bytes += bytes;
  to = bytes_at(to), from = bytes_at(from);
  if (is_from_pageable && !is_to_pageable && bytes <= STAGING_BYTES) {
    std::string staged(static_cast<const char*>(from), bytes);
    return submit(stream, [=] { memcpy(to, staged.data(), bytes); }), cudaSuccess;
  }
  submit(stream, [=] { memmove(to, from, bytes); });
  return is_to_pageable || is_from_pageable ? synchronize(stream) : cudaSuccess;
}
cudaError_t cudaMemcpy(void* to, const void* from, size_t bytes, cudaMemcpyKind kind) {
  return cudaMemcpyAsync(to, from, bytes, kind, nullptr) ?: cudaStreamSynchronize(nullptr);
}
cudaError_t cudaMemcpyPeerAsync(void* to, int, const void* from, int, size_t bytes, cudaStream_t stream) {
  return cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, stream);
}
cudaError_t cudaMemsetAsync(void* to, int value, size_t bytes, cudaStream_t stream) {
  RETURN_ERROR(use_device());
  counts.launches++;
  return submit(find_stream(stream), [=] { memset(bytes_at(to), value, bytes); }), cudaSuccess;
}
cudaError_t cudaMemset(void* to, int value, size_t bytes) { return cudaMemsetAsync(to, value, bytes, nullptr); }

// Virtual memory, for torch's expandable segments. A handle points to a Region.

CUresult cuMemGetAllocationGranularity(size_t* bytes, const CUmemAllocationProp*, CUmemAllocationGranularity_flags) {
  return *bytes = GRANULE_BYTES, CUDA_SUCCESS;
}
CUresult cuMemAddressReserve(CUdeviceptr* address, size_t bytes, size_t, CUdeviceptr, unsigned long long) {
  return (*address = CUdeviceptr(new_addresses(bytes))) ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}
CUresult cuMemAddressFree(CUdeviceptr, size_t) { return CUDA_SUCCESS; }
CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t bytes, const CUmemAllocationProp* wanted,
                     unsigned long long) {
  if (cudaError_t error = use_device()) return CUresult(error);
  if (wanted->requestedHandleTypes == CU_MEM_HANDLE_TYPE_FABRIC) return CUDA_ERROR_NOT_SUPPORTED;
  if (!take_memory(gpu_of(wanted->location.id), bytes)) return CUDA_ERROR_OUT_OF_MEMORY;
  counts.allocations++;
  return *handle = uintptr_t(new Region{bytes, wanted->location.id}), CUDA_SUCCESS;
}
CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  auto* region = reinterpret_cast<Region*>(handle);
  take_memory(gpu_of(region->place), -region->bytes);
  return delete region, CUDA_SUCCESS;
}
CUresult cuMemMap(CUdeviceptr address, size_t bytes, size_t, CUmemGenericAllocationHandle handle, unsigned long long) {
  return add_region(reinterpret_cast<void*>(address), bytes, reinterpret_cast<Region*>(handle)->place), CUDA_SUCCESS;
}
CUresult cuMemUnmap(CUdeviceptr address, size_t bytes) {
  for (size_t done = 0; done < bytes;) done += remove_region(reinterpret_cast<char*>(address) + done).bytes ?: bytes;
  return CUDA_SUCCESS;
}
CUresult cuMemSetAccess(CUdeviceptr, size_t, const CUmemAccessDesc*, size_t) { return CUDA_SUCCESS; }

}  // extern "C"

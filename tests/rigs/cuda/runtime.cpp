// Devices, contexts and errors of the runtime and the driver, and the calls through which a test
// injects a fault.
#include <cuda.h>
#include <dlfcn.h>
#include <pthread.h>
#include <unistd.h>

#include <cstring>
#include <map>
#include <mutex>
#include <ranges>
#include <utility>
#include <vector>

#include "emulator.h"

namespace emulator {
namespace {

auto& visible = *new std::vector<int>;
std::mutex context_mutex;
std::atomic<bool> has_context[MAX_GPUS], has_started, is_forked_child;
std::atomic<cudaError_t> first_sticky_error;
thread_local cudaError_t last_error;

// As CUDA_VISIBLE_DEVICES does, the list ends at its first invalid entry.
void list_visible() {
  const char* given = getenv("CUDA_VISIBLE_DEVICES");
  for (int gpu = 0; !given && gpu < num_gpus(); gpu++) visible.push_back(gpu);
  for (auto part : std::views::split(std::string_view(given ?: ""), ',')) {
    std::string name(part.begin(), part.end());
    int gpu = 0;
    while (gpu < num_gpus() && name != std::to_string(gpu) && name != uuid_of(gpu)) gpu++;
    if (gpu == num_gpus()) return;
    visible.push_back(gpu);
  }
}

// It links with torch, which a process that only uses NVML must not load.
void load_kernels() {
  static std::atomic<bool> is_loaded;
  if (is_loaded || !dlopen("libtorch_cuda.so", RTLD_LAZY | RTLD_NOLOAD)) return;
  if (!dlopen("libemulated_kernels.so", RTLD_NOW)) fprintf(stderr, "%s\n", dlerror()), abort();
  is_loaded = true;
}

cudaError_t require_device(int device) {
  RETURN_ERROR(start_driver());
  return device < 0 || device >= std::ssize(visible) ? cudaErrorInvalidDevice : cudaSuccess;
}

cudaError_t open_context(int device) {
  RETURN_ERROR(require_device(device));
  if (std::lock_guard lock(context_mutex); !has_context[device]) {
    if (!take_memory(gpu_of(device), setting("CONTEXT_MB", 300) << 20)) return cudaErrorMemoryAllocation;
    has_context[device] = true;
    log("context on GPU " + std::to_string(gpu_of(device)));
  }
  return sticky_error();
}

int xid_of(cudaError_t error) {
  return error == cudaErrorECCUncorrectable ? 48 : error == cudaErrorIllegalAddress ? 31 : 43;
}

auto& kernel_names() {
  static auto& names = *new std::map<const void*, const char*>;
  return names;
}

}  // namespace

Counts counts;

int& current_device() {
  thread_local int device;
  return device;
}

int gpu_of(int device) { return visible[device]; }

cudaError_t report(cudaError_t error) {
  if (error && error != cudaErrorNotReady) last_error = error;
  return error;
}

cudaError_t start_driver() {
  if (is_forked_child) return cudaErrorInitializationError;
  static std::once_flag once;
  std::call_once(once, [] {
    list_visible();
    reserve_addresses();
    pthread_atfork(nullptr, nullptr, [] { is_forked_child = true; });
    has_started = true;
  });
  load_kernels();
  return visible.empty() ? cudaErrorNoDevice : cudaSuccess;
}

cudaError_t use_device() {
  bool is_open = has_started && has_context[current_device()];
  return report(is_open ? sticky_error() : open_context(current_device()));
}

cudaError_t sticky_error() {
  if (is_forked_child) return cudaErrorInitializationError;
  for (int device = 0; has_started && device < std::ssize(visible); device++)
    if (has_context[device])
      if (int error = shared_state(gpu_of(device)).lasting_error) poison(cudaError_t(error), device);
  return first_sticky_error;
}

void poison(cudaError_t error, int device) {
  if (cudaError_t none = cudaSuccess; !first_sticky_error.compare_exchange_strong(none, error)) return;
  Gpu& gpu = shared_state(gpu_of(device));
  gpu.ecc_errors += error == cudaErrorECCUncorrectable;
  gpu.raise_xid(xid_of(error));
  log("sticky error " + std::to_string(error));
}

}  // namespace emulator

using namespace emulator;

extern "C" {

// For tests, through ctypes.

void emulator_fail(int error) { poison(cudaError_t(error), current_device()); }
void emulator_break(int error) { shared_state(gpu_of(current_device())).lasting_error = error; }
void emulator_hang() {
  submit(find_stream(nullptr), [] {
    while (!sticky_error()) usleep(10'000);
  });
}
void emulator_counts(int64_t out[4]) {
  out[0] = counts.waits, out[1] = counts.launches;
  out[2] = counts.allocations, out[3] = counts.copied_bytes;
}
int emulator_lacks(const char* name, int error) { return log(std::string("not emulated: ") + name), error; }

// Compiled kernels cannot run. The only one that no operator replaces is that of torch.cuda._sleep.

void** __cudaRegisterFatBinary(void* binary) { return static_cast<void**>(binary); }
void __cudaRegisterFatBinaryEnd(void**) {}
void __cudaUnregisterFatBinary(void**) {}
void __cudaRegisterVar() {}
void __cudaRegisterFunction(void**, const void* stub, char*, const char* name) { kernel_names()[stub] = name; }
cudaError_t __cudaGetKernel(const void** kernel, const void* stub) { return *kernel = stub, cudaSuccess; }

static thread_local cudaStream_t stream_of_launch;
unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, cudaStream_t stream) { return stream_of_launch = stream, 0; }
cudaError_t __cudaPopCallConfiguration(dim3*, dim3*, size_t*, cudaStream_t* stream) {
  return *stream = stream_of_launch, cudaSuccess;
}

cudaError_t cudaLaunchKernel(const void* stub, dim3, dim3, void** arguments, size_t, cudaStream_t stream) {
  RETURN_ERROR(use_device());
  const char* name = kernel_names().contains(stub) ? kernel_names()[stub] : "an unknown kernel";
  if (!strstr(name, "spin_kernel"))
    return report(cudaError_t(emulator_lacks(name, cudaErrorNoKernelImageForDevice)));
  int64_t cycles = *static_cast<int64_t*>(arguments[0]);
  submit(find_stream(stream), [cycles] { usleep(cycles / 1000); });  // at 1 GHz
  return cudaSuccess;
}
cudaError_t __cudaLaunchKernel(const void* stub, dim3 grid, dim3 block, void** arguments, size_t bytes,
                               cudaStream_t stream) {
  return cudaLaunchKernel(stub, grid, block, arguments, bytes, stream);
}

// The runtime

cudaError_t cudaPeekAtLastError() { return first_sticky_error.load() ?: last_error; }
cudaError_t cudaGetLastError() {
  cudaError_t error = cudaPeekAtLastError();
  return last_error = cudaSuccess, error;
}
cudaError_t cudaRuntimeGetVersion(int* version) { return *version = CUDART_VERSION, cudaSuccess; }
cudaError_t cudaDriverGetVersion(int* version) { return cudaRuntimeGetVersion(version); }

cudaError_t cudaGetDeviceCount(int* count) {
  cudaError_t error = start_driver();
  return *count = error ? 0 : visible.size(), report(error);
}
cudaError_t cudaGetDevice(int* device) { return *device = current_device(), report(start_driver()); }
cudaError_t cudaSetDevice(int device) {
  RETURN_ERROR(require_device(device));
  if (!has_context[device]) RETURN_ERROR(open_context(device));  // as since CUDA 12
  return current_device() = device, cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* out, int device) {
  RETURN_ERROR(require_device(device));
  *out = {.name = "NVIDIA A100 (emulated)"};
  std::string digits = uuid_of(gpu_of(device)).substr(4);
  std::erase(digits, '-');
  for (int at = 0; at < 16; at++) out->uuid.bytes[at] = std::stoi(digits.substr(2 * at, 2), nullptr, 16);
  out->major = 8, out->multiProcessorCount = 108, out->warpSize = 32;
  out->maxThreadsPerBlock = 1024, out->maxThreadsPerMultiProcessor = 2048;
  out->totalGlobalMem = capacity(), out->pciBusID = 0x10 + gpu_of(device);
  out->unifiedAddressing = out->canMapHostMemory = 1;
  return cudaSuccess;
}
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  cudaDeviceProp properties;
  RETURN_ERROR(cudaGetDeviceProperties(&properties, device));
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: return *value = properties.major, cudaSuccess;
    case cudaDevAttrMultiProcessorCount: return *value = properties.multiProcessorCount, cudaSuccess;
    default: return *value = 0, cudaSuccess;
  }
}
cudaError_t cudaDeviceGetPCIBusId(char* text, int size, int device) {
  RETURN_ERROR(require_device(device));
  return snprintf(text, size, "0000:%02X:00.0", 0x10 + gpu_of(device)), cudaSuccess;
}
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { return *can = false, cudaSuccess; }

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (result) *result = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  return report(start_driver());
}

// The driver. A context's handle is its device plus one.

static CUresult started() { return has_started && !is_forked_child ? CUDA_SUCCESS : CUDA_ERROR_NOT_INITIALIZED; }

CUresult cuInit(unsigned) { return CUresult(start_driver()); }
CUresult cuDriverGetVersion(int* version) { return CUresult(cudaDriverGetVersion(version)); }
CUresult cuDeviceGetCount(int* count) { return *count = visible.size(), started(); }
CUresult cuDeviceGet(CUdevice* device, int index) { return *device = index, started(); }
CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice device) {
  return started() ?: CUresult(cudaDeviceGetAttribute(value, cudaDeviceAttr(attribute), device));
}
CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
  return *flags = 0, *is_active = !started() && has_context[device], started();
}
CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  return *context = CUcontext(intptr_t(device + 1)), CUresult(open_context(device));
}
CUresult cuCtxGetCurrent(CUcontext* context) {
  return *context = CUcontext(intptr_t(has_context[current_device()] ? current_device() + 1 : 0)), started();
}
CUresult cuCtxSetCurrent(CUcontext context) {
  if (context) current_device() = intptr_t(context) - 1;
  return started();
}
CUresult cuGetErrorString(CUresult error, const char** text) {
  return *text = cudaGetErrorString(cudaError_t(error)), CUDA_SUCCESS;
}

}  // extern "C"

// NVML, which starts no CUDA driver. A device's handle is its index plus one.
#include <unistd.h>

#include <cstdio>
#include <cstring>
#include <map>

#include "emulator.h"

using namespace emulator;

namespace {

enum Result { SUCCESS = 0, INVALID_ARGUMENT = 2, NOT_FOUND = 6, TIMEOUT = 10 };
using Handle = intptr_t;
using EventSet = std::map<int, int>;  // For each GPU, how many of its Xids have been delivered.

constexpr uint64_t XID_EVENT = 8;
constexpr int UNCORRECTED = 1;

struct PciInfo {
  char legacy_id[16];
  unsigned domain, bus, device, device_id, subsystem_id;
  char id[32];
};
struct Event {
  Handle device;
  uint64_t type, data;
  unsigned gpu_instance = ~0u, compute_instance = ~0u;
};

Result text(char* out, unsigned size, const std::string& value) { return snprintf(out, size, "%s", value.c_str()), SUCCESS; }

}  // namespace

extern "C" {

Result nvmlInit_v2() { return SUCCESS; }
Result nvmlInit() { return SUCCESS; }
Result nvmlInitWithFlags(unsigned) { return SUCCESS; }
Result nvmlShutdown() { return SUCCESS; }
const char* nvmlErrorString(int result) { return result == TIMEOUT ? "Timeout" : "Not Supported"; }
Result nvmlSystemGetDriverVersion(char* out, unsigned size) { return text(out, size, "595.0"); }
Result nvmlSystemGetCudaDriverVersion_v2(int* version) { return *version = CUDART_VERSION, SUCCESS; }

Result nvmlDeviceGetCount_v2(unsigned* count) { return *count = num_gpus(), SUCCESS; }
Result nvmlDeviceGetHandleByIndex_v2(int gpu, Handle* out) { return *out = gpu + 1, gpu < num_gpus() ? SUCCESS : INVALID_ARGUMENT; }
Result nvmlDeviceGetHandleByUUID(const char* uuid, Handle* out) {
  for (*out = 1; *out <= num_gpus(); ++*out)
    if (uuid_of(*out - 1) == uuid) return SUCCESS;
  return NOT_FOUND;
}
Result nvmlDeviceGetHandleByPciBusId_v2(const char* id, Handle* out) {
  unsigned bus;
  return sscanf(id, "%*x:%x", &bus) == 1 ? nvmlDeviceGetHandleByIndex_v2(bus - 0x10, out) : INVALID_ARGUMENT;
}
Result nvmlDeviceGetIndex(Handle device, unsigned* gpu) { return *gpu = device - 1, SUCCESS; }
Result nvmlDeviceGetName(Handle, char* out, unsigned size) { return text(out, size, "NVIDIA A100 (emulated)"); }
Result nvmlDeviceGetUUID(Handle device, char* out, unsigned size) { return text(out, size, uuid_of(device - 1)); }
Result nvmlDeviceGetPciInfo_v3(Handle device, PciInfo* out) {
  *out = {.bus = unsigned(0x10 + device - 1)};
  snprintf(out->legacy_id, sizeof out->legacy_id, "0000:%02hhX:00.0", out->bus);
  return text(out->id, sizeof out->id, std::string("0000") + out->legacy_id);
}

Result nvmlDeviceGetMemoryInfo(Handle device, int64_t total_free_used[3]) {
  int64_t used = bytes_in_use(device - 1), values[] = {capacity(), capacity() - used, used};
  return memcpy(total_free_used, values, sizeof values), SUCCESS;
}
Result nvmlDeviceGetMemoryInfo_v2(Handle device, int64_t out[5]) {  // a version, total, reserved, free, used
  nvmlDeviceGetMemoryInfo(device, out + 2);
  return out[1] = out[2], out[2] = 0, SUCCESS;
}
Result nvmlDeviceGetComputeRunningProcesses(Handle, unsigned* count, void*) { return *count = 0, SUCCESS; }
Result nvmlDeviceGetTemperature(Handle, int, unsigned* celsius) { return *celsius = 45, SUCCESS; }
Result nvmlDeviceGetTotalEccErrors(Handle device, int kind, int, uint64_t* count) {
  return *count = kind == UNCORRECTED ? shared_state(device - 1).ecc_errors.load() : 0, SUCCESS;
}

Result nvmlEventSetCreate(EventSet** set) { return *set = new EventSet, SUCCESS; }
Result nvmlEventSetFree(EventSet* set) { return delete set, SUCCESS; }
Result nvmlDeviceRegisterEvents(Handle device, uint64_t, EventSet* set) {
  return (*set)[device - 1] = shared_state(device - 1).num_xids, SUCCESS;
}
Result nvmlEventSetWait_v2(EventSet* set, Event* out, unsigned timeout_ms) {
  for (unsigned waited_ms = 0;; waited_ms++, usleep(1000)) {
    for (auto& [gpu, delivered] : *set)
      if (Gpu& state = shared_state(gpu); delivered < state.num_xids)
        return *out = {gpu + 1, XID_EVENT, uint64_t(state.xids[delivered++ % Gpu::NUM_XIDS])}, SUCCESS;
    if (waited_ms >= timeout_ms) return TIMEOUT;
  }
}

}  // extern "C"

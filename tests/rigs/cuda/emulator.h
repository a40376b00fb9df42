// What the parts of the emulator offer each other. README.md describes the whole.
#pragma once
#include <cuda_runtime_api.h>

#include <atomic>
#include <cstdint>
#include <functional>
#include <string>

#define RETURN_ERROR(call) \
  if (cudaError_t failed_ = (call)) return emulator::report(failed_)

namespace emulator {

constexpr int MAX_GPUS = 16;
using Task = std::function<void()>;

// node.cpp: what the processes of one node share. A `gpu` is a physical index.

struct Gpu {
  static constexpr int NUM_XIDS = 64;
  std::atomic<int> lasting_error, ecc_errors, num_xids, xids[NUM_XIDS];
  void raise_xid(int xid) { xids[num_xids % NUM_XIDS] = xid, num_xids++; }
};

long setting(const char* name, long otherwise);
const std::string& shared_folder();
const std::string& node_name();
void log(const std::string& text);
int num_gpus();
std::string uuid_of(int gpu);
Gpu& shared_state(int gpu);
int64_t capacity();
int64_t bytes_in_use(int gpu);
bool take_memory(int gpu, int64_t bytes);  // A negative number gives it back.

// runtime.cpp: this process's devices and errors. A `device` is an index among the visible GPUs.

cudaError_t report(cudaError_t error);  // Sets the thread's last error.
cudaError_t start_driver();
cudaError_t use_device();  // Makes the current device's context, and returns a sticky error.
cudaError_t sticky_error();
void poison(cudaError_t error, int device);
int& current_device();
int gpu_of(int device);

struct Counts {
  std::atomic<int64_t> waits, launches, allocations, copied_bytes;
};
extern Counts counts;

// memory.cpp

void reserve_addresses();
void* bytes_at(const void* address);  // The host faults at a device address, but not at this one.

// streams.cpp

struct Stream;
struct Position {  // It is passed when so many of the stream's tasks have run.
  Stream* stream = nullptr;
  uint64_t num_tasks = 0;
};

Stream* find_stream(cudaStream_t handle);
int device_of(Stream* stream);
bool is_capturing(Stream* stream);
Position submit(Stream* stream, Task task);
void submit_wait(Stream* stream, Position position);
void await(Position position);
cudaError_t synchronize(Stream* stream);
void drain_device(int device);
cudaError_t forbid_during_capture();  // For the calls that invalidate any graph being captured.

}  // namespace emulator

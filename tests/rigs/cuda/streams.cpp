// Streams, events and graphs. Each stream is a queue with a thread, which always starts late.
#include <cuda.h>
#include <signal.h>
#include <unistd.h>

#include <chrono>
#include <condition_variable>
#include <deque>
#include <memory>
#include <mutex>
#include <random>
#include <set>
#include <thread>
#include <utility>
#include <vector>

#include "emulator.h"

using Clock = std::chrono::steady_clock;
using Lock = std::unique_lock<std::mutex>;

// The tasks of all its streams, in the order of their capture. That order respects each dependency.
struct CUgraph_st {
  unsigned long long id;
  cudaStreamCaptureMode mode;
  std::thread::id thread = std::this_thread::get_id();
  std::vector<emulator::Task> tasks;
  bool is_invalid = false;
};

struct CUevent_st {
  bool is_timed;
  emulator::Position position;
  CUgraph_st* graph = nullptr;  // if it was recorded in a capture
  std::shared_ptr<Clock::time_point> time;
};

namespace emulator {

struct Stream {
  int device, priority;
  std::deque<Task> tasks;  // The first one is running.
  uint64_t num_done = 0;
  CUgraph_st* graph = nullptr;
  std::condition_variable has_work;
  std::once_flag thread;

  Position end() { return {this, num_done + tasks.size()}; }
};

namespace {

constexpr size_t QUEUE_DEPTH = 1024;  // A launch blocks if a stream is this far behind.
constexpr auto POLL = std::chrono::milliseconds(20);  // for an error that another process has set

std::mutex mutex;
auto& progress = *new std::condition_variable;
auto& streams = *new std::vector<Stream*>;
auto& captures = *new std::set<CUgraph_st*>;
thread_local cudaStreamCaptureMode thread_mode = cudaStreamCaptureModeGlobal;

bool is_passed(Position position) { return !position.stream || position.stream->num_done >= position.num_tasks; }

void work(Stream* stream) {
  sigset_t blocked;
  sigfillset(&blocked), sigdelset(&blocked, SIGSEGV), sigdelset(&blocked, SIGABRT);
  pthread_sigmask(SIG_BLOCK, &blocked, nullptr);
  current_device() = stream->device;
  std::minstd_rand random(std::random_device{}());
  long lag_us = setting("LAG_US", 1000);
  for (Lock lock(mutex);; progress.notify_all()) {
    bool was_idle = stream->tasks.empty();
    stream->has_work.wait(lock, [&] { return !stream->tasks.empty(); });
    Task task = std::move(stream->tasks.front());
    lock.unlock();
    if (was_idle || !stream->num_done) usleep(lag_us / 2 + random() % (lag_us + 1));
    if (!sticky_error()) task();
    task = nullptr;
    lock.lock();
    stream->tasks.pop_front(), stream->num_done++;
  }
}

Stream* add_stream(int priority) { return streams.emplace_back(new Stream{current_device(), priority}); }

// The main thread's waits are the ones that hold up the training.
void count_wait() { counts.waits += gettid() == getpid(); }

cudaError_t invalidate(CUgraph_st* graph, cudaError_t error) { return graph->is_invalid = true, report(error); }

cudaError_t before_host_access(CUgraph_st* graph, cudaError_t if_captured) {
  RETURN_ERROR(sticky_error());
  if (Lock lock(mutex); captures.contains(graph)) return invalidate(graph, if_captured);
  return forbid_during_capture();
}

}  // namespace

Stream* find_stream(cudaStream_t handle) {
  static Stream* defaults[MAX_GPUS];
  if (handle && handle != cudaStreamLegacy && handle != cudaStreamPerThread) return reinterpret_cast<Stream*>(handle);
  Lock lock(mutex);
  Stream*& stream = defaults[current_device()];
  return stream = stream ?: add_stream(0);
}

int device_of(Stream* stream) { return stream->device; }
bool is_capturing(Stream* stream) { return stream->graph; }

Position submit(Stream* stream, Task task) {
  Lock lock(mutex);
  if (stream->graph) return stream->graph->tasks.push_back(std::move(task)), Position{};
  progress.wait(lock, [&] { return stream->tasks.size() < QUEUE_DEPTH; });
  std::call_once(stream->thread, [&] { std::thread(work, stream).detach(); });
  stream->tasks.push_back(std::move(task));
  stream->has_work.notify_one();
  return stream->end();
}

void await(Position position) {
  for (Lock lock(mutex); !is_passed(position) && !sticky_error();) progress.wait_for(lock, POLL);
}

void submit_wait(Stream* stream, Position position) {
  if (Lock lock(mutex); position.stream == stream || is_passed(position)) return;
  submit(stream, [position] { await(position); });
}

cudaError_t synchronize(Stream* stream) {
  RETURN_ERROR(before_host_access(stream->graph, cudaErrorStreamCaptureUnsupported));
  Lock lock(mutex);
  Position end = stream->end();
  lock.unlock();
  count_wait(), await(end);
  return report(sticky_error());
}

void drain_device(int device) {
  std::vector<Position> ends;
  Lock lock(mutex);
  for (Stream* stream : streams)
    if (stream->device == device) ends.push_back(stream->end());
  lock.unlock();
  count_wait();
  for (Position end : ends) await(end);
}

// The rules are those of cudaThreadExchangeStreamCaptureMode.
cudaError_t forbid_during_capture() {
  Lock lock(mutex);
  for (CUgraph_st* graph : captures) {
    bool is_own = graph->thread == std::this_thread::get_id() && graph->mode != cudaStreamCaptureModeRelaxed;
    bool is_global = graph->mode == cudaStreamCaptureModeGlobal && thread_mode == cudaStreamCaptureModeGlobal;
    if (thread_mode != cudaStreamCaptureModeRelaxed && (is_own || is_global))
      return invalidate(graph, cudaErrorStreamCaptureUnsupported);
  }
  return cudaSuccess;
}

}  // namespace emulator

using namespace emulator;

extern "C" {

// All streams are non-blocking, as torch's are.

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* handle, unsigned, int priority) {
  RETURN_ERROR(use_device());
  Lock lock(mutex);
  return *handle = reinterpret_cast<cudaStream_t>(add_stream(priority)), cudaSuccess;
}
cudaError_t cudaStreamCreateWithFlags(cudaStream_t* handle, unsigned) { return cudaStreamCreateWithPriority(handle, 0, 0); }
cudaError_t cudaStreamCreate(cudaStream_t* handle) { return cudaStreamCreateWithFlags(handle, 0); }
cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }
cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) { return *lowest = 0, *highest = -5, use_device(); }
cudaError_t cudaStreamGetPriority(cudaStream_t handle, int* priority) {
  return *priority = find_stream(handle)->priority, use_device();
}

cudaError_t cudaStreamSynchronize(cudaStream_t handle) { return use_device() ?: synchronize(find_stream(handle)); }
cudaError_t cudaStreamQuery(cudaStream_t handle) {
  Stream* stream = find_stream(handle);
  RETURN_ERROR(use_device() ?: before_host_access(stream->graph, cudaErrorStreamCaptureUnsupported));
  Lock lock(mutex);
  return stream->tasks.empty() ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaDeviceSynchronize() {
  RETURN_ERROR(use_device() ?: forbid_during_capture());
  return drain_device(current_device()), report(sticky_error());
}
cudaError_t cudaLaunchHostFunc(cudaStream_t handle, cudaHostFn_t function, void* data) {
  RETURN_ERROR(use_device());
  return submit(find_stream(handle), [=] { function(data); }), cudaSuccess;
}

// Events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  RETURN_ERROR(use_device());
  return *event = new CUevent_st{!(flags & cudaEventDisableTiming)}, cudaSuccess;
}
cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }
cudaError_t cudaEventDestroy(cudaEvent_t event) { return delete event, report(sticky_error()); }

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t handle) {
  RETURN_ERROR(use_device());
  Stream* stream = find_stream(handle);
  if (event->is_timed) {
    event->time = std::make_shared<Clock::time_point>();
    submit(stream, [time = event->time] { *time = Clock::now(); });
  }
  Lock lock(mutex);
  event->graph = stream->graph;
  return event->position = stream->graph ? Position{} : stream->end(), cudaSuccess;
}
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t handle, unsigned) { return cudaEventRecord(event, handle); }

cudaError_t cudaStreamWaitEvent(cudaStream_t handle, cudaEvent_t event, unsigned) {
  RETURN_ERROR(use_device());
  Stream* stream = find_stream(handle);
  Lock lock(mutex);
  if (captures.contains(event->graph)) return stream->graph = event->graph, cudaSuccess;
  Position position = event->position;
  lock.unlock();
  return submit_wait(stream, position), cudaSuccess;
}
cudaError_t cudaEventQuery(cudaEvent_t event) {
  RETURN_ERROR(before_host_access(event->graph, cudaErrorCapturedEvent));
  Lock lock(mutex);
  return is_passed(event->position) ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  cudaError_t error = cudaEventQuery(event);
  if (error != cudaErrorNotReady) return error;
  return count_wait(), await(event->position), report(sticky_error());
}
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t start, cudaEvent_t end) {
  if (!start->time || !end->time) return report(cudaErrorInvalidResourceHandle);
  RETURN_ERROR(cudaEventQuery(start) ?: cudaEventQuery(end));
  return *ms = std::chrono::duration<float, std::milli>(*end->time - *start->time).count(), cudaSuccess;
}

// Graphs. An executable graph is the graph itself, so neither is ever freed.

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) { return std::swap(thread_mode, *mode), cudaSuccess; }
CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* mode) {
  return CUresult(cudaThreadExchangeStreamCaptureMode(reinterpret_cast<cudaStreamCaptureMode*>(mode)));
}

cudaError_t cudaStreamBeginCapture(cudaStream_t handle, cudaStreamCaptureMode mode) {
  static unsigned long long num_captures;
  RETURN_ERROR(use_device());
  Stream* stream = find_stream(handle);
  Lock lock(mutex);
  return captures.insert(stream->graph = new CUgraph_st{++num_captures, mode}), cudaSuccess;
}
cudaError_t cudaStreamEndCapture(cudaStream_t handle, cudaGraph_t* out) {
  CUgraph_st* graph = find_stream(handle)->graph;
  Lock lock(mutex);
  if (!captures.erase(graph)) return report(cudaErrorIllegalState);
  for (Stream* stream : streams)
    if (stream->graph == graph) stream->graph = nullptr;
  *out = graph->is_invalid ? nullptr : graph;
  return graph->is_invalid ? report(cudaErrorStreamCaptureInvalidated) : cudaSuccess;
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t handle, cudaStreamCaptureStatus* status, unsigned long long* id,
                                     cudaGraph_t* out, const cudaGraphNode_t**, const cudaGraphEdgeData**,
                                     size_t* num_dependencies) {
  RETURN_ERROR(use_device());
  CUgraph_st* graph = find_stream(handle)->graph;
  *status = !graph              ? cudaStreamCaptureStatusNone
            : graph->is_invalid ? cudaStreamCaptureStatusInvalidated
                                : cudaStreamCaptureStatusActive;
  if (graph && id) *id = graph->id;
  if (out) *out = graph;
  if (num_dependencies) *num_dependencies = 0;
  return cudaSuccess;
}
cudaError_t cudaStreamIsCapturing(cudaStream_t handle, cudaStreamCaptureStatus* status) {
  return cudaStreamGetCaptureInfo(handle, status);
}
cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t*, size_t* count) { return *count = graph->tasks.size(), cudaSuccess; }
cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* out, cudaGraph_t graph, unsigned long long) {
  return *out = reinterpret_cast<cudaGraphExec_t>(graph), cudaSuccess;
}
cudaError_t cudaGraphInstantiate(cudaGraphExec_t* out, cudaGraph_t graph, unsigned long long flags) {
  return cudaGraphInstantiateWithFlags(out, graph, flags);
}
cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t handle) {
  RETURN_ERROR(use_device());
  counts.launches++;
  submit(find_stream(handle), [graph = reinterpret_cast<CUgraph_st*>(executable)] {
    for (Task& task : graph->tasks)
      if (!sticky_error()) task();
  });
  return cudaSuccess;
}
cudaError_t cudaGraphDestroy(cudaGraph_t) { return cudaSuccess; }
cudaError_t cudaGraphExecDestroy(cudaGraphExec_t) { return cudaSuccess; }
cudaError_t cudaUserObjectCreate(cudaUserObject_t* object, void* data, cudaHostFn_t, unsigned, unsigned) {
  return *object = static_cast<cudaUserObject_t>(data), cudaSuccess;
}
cudaError_t cudaGraphRetainUserObject(cudaGraph_t, cudaUserObject_t, unsigned, unsigned) { return cudaSuccess; }

}  // extern "C"

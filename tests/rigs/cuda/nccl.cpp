// NCCL, on a Unix socket between each pair of ranks. A collective is a task on its stream.
//
// A task that waits for a dead peer runs until its communicator is aborted. Only the death of a peer
// on another node is an asynchronous error, because NVLink and shared memory have no connection.
#include <fcntl.h>
#include <nccl.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <cstring>
#include <deque>
#include <map>
#include <random>
#include <set>
#include <thread>
#include <utility>
#include <vector>

#include "emulator.h"

using namespace emulator;

struct Place {
  size_t node;
  int gpu;
  auto operator<=>(const Place&) const = default;
};

struct ncclComm {  // never freed
  int device = current_device(), rank = 0, size = 0, num_splits = 0;
  bool is_blocking = true;
  std::string id;
  std::vector<int> for_data, for_hosts;  // the sockets, by peer
  std::vector<Place> places;
  std::vector<double> factors;  // of ncclRedOpCreatePreMulSum
  std::atomic<ncclResult_t> status = ncclSuccess;
  std::atomic<bool> is_aborted = false;
  int64_t buffer_bytes = 0;
  Position last_task;
};

namespace {

constexpr int POLL_MS = 20;
constexpr int64_t BUFFER_BYTES = 64 << 20;
using Job = std::function<ncclResult_t()>;

thread_local int group_depth;
thread_local std::vector<Job> grouped_jobs;
thread_local const void* message_to_self;
char last_message[200];

ncclResult_t fail(ncclResult_t result, const std::string& message) {
  snprintf(last_message, sizeof last_message, "%s", message.c_str());
  return log("nccl: " + message), result;
}

ncclResult_t check_cuda(cudaError_t error) {
  return error ? fail(ncclUnhandledCudaError, std::string("Cuda failure '") + cudaGetErrorString(error) + "'") : ncclSuccess;
}

// Moving bytes

class Exchange {
 public:
  Exchange(ncclComm* comm, bool is_on_host) : comm_(comm), is_on_host_(is_on_host) {}
  void send(int peer, const void* data, size_t bytes) { add(peer, POLLOUT, const_cast<void*>(data), bytes); }
  void receive(int peer, void* data, size_t bytes) { add(peer, POLLIN, data, bytes); }

  // Returns false after an abort. On the host, a dead peer ends it too.
  bool run() {
    while (!queues_.empty()) {
      if (comm_->is_aborted) return false;
      std::vector<pollfd> waiting;
      for (auto at = queues_.begin(); at != queues_.end();) {
        auto [peer, direction] = at->first;
        int fd = (is_on_host_ ? comm_->for_hosts : comm_->for_data)[peer];
        if (move(fd, direction, at->second)) {
          if (!at->second.empty()) waiting.push_back({fd, direction});
        } else if (is_on_host_ || comm_->places[peer].node != comm_->places[comm_->rank].node) {
          if (comm_->status != ncclRemoteError)
            comm_->status = fail(ncclRemoteError, "socketProgress: Connection closed by remote peer");
          if (is_on_host_) return false;
        }
        at = at->second.empty() ? queues_.erase(at) : std::next(at);
      }
      if (!queues_.empty()) poll(waiting.data(), waiting.size(), POLL_MS);
    }
    return true;
  }

 private:
  using Queue = std::deque<std::pair<char*, size_t>>;

  void add(int peer, short direction, void* data, size_t bytes) {
    if (bytes) queues_[{peer, direction}].emplace_back(static_cast<char*>(data), bytes);
  }

  // Moves what it can at once. Returns false if the peer is gone.
  static bool move(int fd, short direction, Queue& queue) {
    for (int flags = MSG_DONTWAIT | MSG_NOSIGNAL; !queue.empty();) {
      auto& [data, left] = queue.front();
      ssize_t moved = direction == POLLIN ? recv(fd, data, left, flags) : ::send(fd, data, left, flags);
      if (moved <= 0) return moved < 0 && (errno == EAGAIN || errno == EINTR);
      data += moved;
      if (!(left -= moved)) queue.pop_front();
    }
    return true;
  }

  ncclComm* comm_;
  bool is_on_host_;
  std::map<std::pair<int, short>, Queue> queues_;
};

template <class T>
ncclResult_t gather_on_hosts(ncclComm* comm, const T& own, std::vector<T>& all) {
  all.assign(comm->size, own);
  Exchange exchange(comm, true);
  for (int peer = 0; peer < comm->size; peer++)
    if (peer != comm->rank) exchange.send(peer, &own, sizeof own), exchange.receive(peer, &all[peer], sizeof own);
  return exchange.run() ? ncclSuccess : ncclRemoteError;
}

// Communicators

// A socket's path has room for about 100 bytes, so it names the folder by a descriptor.
sockaddr_un address_of(ncclComm* comm, int rank) {
  static int folder = open(shared_folder().c_str(), O_PATH | O_CLOEXEC);
  sockaddr_un address{AF_UNIX};
  snprintf(address.sun_path, sizeof address.sun_path, "/proc/self/fd/%d/nccl-%s-%d", folder, comm->id.c_str(), rank);
  return address;
}

ncclResult_t connect_ranks(ncclComm* comm) {
  auto new_socket = [] { return socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0); };
  std::vector<int>* lanes[] = {&comm->for_data, &comm->for_hosts};
  sockaddr_un own = address_of(comm, comm->rank);
  pollfd listener{new_socket(), POLLIN};
  if (bind(listener.fd, reinterpret_cast<sockaddr*>(&own), sizeof own) || listen(listener.fd, 128))
    return fail(ncclSystemError, strerror(errno));
  for (int lane : {0, 1}) {
    lanes[lane]->assign(comm->size, -1);
    for (int peer = 0; peer < comm->rank; peer++) {
      int fd = (*lanes[lane])[peer] = new_socket(), greeting[] = {lane, comm->rank};
      sockaddr_un address = address_of(comm, peer);
      while (connect(fd, reinterpret_cast<sockaddr*>(&address), sizeof address) && !comm->is_aborted) usleep(2000);
      send(fd, greeting, sizeof greeting, MSG_NOSIGNAL);
    }
  }
  for (int left = 2 * (comm->size - comm->rank - 1); left && !comm->is_aborted;) {
    if (poll(&listener, 1, POLL_MS) <= 0) continue;
    int fd = accept4(listener.fd, nullptr, nullptr, SOCK_CLOEXEC), greeting[2];
    if (recv(fd, greeting, sizeof greeting, MSG_WAITALL) == sizeof greeting) (*lanes[greeting[0]])[greeting[1]] = fd, left--;
  }
  close(listener.fd), unlink(own.sun_path);

  Place place{std::hash<std::string>()(node_name()), gpu_of(comm->device)};
  if (ncclResult_t result = gather_on_hosts(comm, place, comm->places)) return result;
  if (std::set(comm->places.begin(), comm->places.end()).size() < comm->places.size())
    return fail(ncclInvalidUsage, "Duplicate GPU detected");
  if (!take_memory(place.gpu, BUFFER_BYTES)) return check_cuda(cudaErrorMemoryAllocation);
  comm->buffer_bytes = BUFFER_BYTES;
  log("communicator of " + std::to_string(comm->size) + " ranks");
  return ncclSuccess;
}

ncclComm* new_comm(const ncclConfig_t* config) {
  auto* comm = new ncclComm;
  const char* forced = getenv("NCCL_COMM_BLOCKING");
  comm->is_blocking = forced ? atoi(forced) : !config || config->blocking;
  return comm;
}

ncclResult_t in_group(Job job) {
  ncclGroupStart();
  grouped_jobs.push_back(std::move(job));
  return ncclGroupEnd();
}

// Work of the host. A non-blocking communicator does it in a thread, and is in progress meanwhile.
ncclResult_t start(ncclComm* comm, Job job) {
  if (comm->is_blocking) return in_group(job);
  return in_group([=] {
    comm->status = ncclInProgress;
    std::thread([=] {
      ncclResult_t result = job(), expected = ncclInProgress;
      comm->status.compare_exchange_strong(expected, result);
    }).detach();
    return ncclInProgress;
  });
}

// NCCL frees the buffers, which waits for every stream of the device.
ncclResult_t release(ncclComm* comm) {
  while (comm->status == ncclInProgress) usleep(1000);
  drain_device(comm->device);
  comm->is_aborted = true;
  for (auto* lane : {&comm->for_data, &comm->for_hosts})
    for (int& fd : *lane) close(std::exchange(fd, -1));
  take_memory(gpu_of(comm->device), -std::exchange(comm->buffer_bytes, 0));
  return ncclSuccess;
}

// Collectives

struct Brain16 {
  uint16_t bits;
  Brain16(float value = 0) {
    auto wide = std::bit_cast<uint32_t>(value);
    bits = value == value ? (wide + 0x7fff + (wide >> 16 & 1)) >> 16 : 0x7fc0;
  }
  operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
};

auto with_element(ncclDataType_t type, auto function) {
  switch (type) {
    case ncclInt8: return function(int8_t{});
    case ncclInt32: return function(int32_t{});
    case ncclUint32: return function(uint32_t{});
    case ncclInt64: return function(int64_t{});
    case ncclUint64: return function(uint64_t{});
    case ncclFloat16: return function(_Float16{});
    case ncclBfloat16: return function(Brain16{});
    case ncclFloat32: return function(float{});
    case ncclFloat64: return function(double{});
    default: return function(uint8_t{});
  }
}

constexpr int ALL = -1;
enum Flags { REDUCES = 1, SCATTERS = 2, IS_PAIR = 4 };

// Each sender sends `count` elements to each receiver. Both are ALL or one rank.
struct Collective {
  ncclComm* comm;
  const void* input;
  void* output;
  size_t count;
  ncclDataType_t type;
  int flags, sender = ALL, receiver = ALL, op = ncclSum;

  size_t bytes() const { return count * with_element(type, [](auto one) { return sizeof one; }); }

  bool flows(int from, int to) const {
    return (sender == ALL || sender == from) && (receiver == ALL || receiver == to);
  }

  void plan(Exchange& exchange, char* received) const {
    for (int peer = 0, me = comm->rank; peer < comm->size; peer++) {
      auto* from = static_cast<const char*>(bytes_at(input)) + (flags & SCATTERS ? peer * bytes() : 0);
      char* to = received + (sender == ALL ? peer * bytes() : 0);
      if (peer == me && flows(me, me)) memmove(to, from, bytes());
      if (peer != me && flows(me, peer)) exchange.send(peer, from, bytes());
      if (peer != me && flows(peer, me)) exchange.receive(peer, to, bytes());
    }
  }

  // As in a ring, the order of a sum depends on the element's place in the buffer.
  template <class T>
  void reduce(const T* parts) const {
    size_t size = comm->size;
    bool divides_last = op == ncclAvg && std::is_integral_v<T>;
    T factor = T(op >= ncclNumOps ? comm->factors[op - ncclNumOps] : op == ncclAvg && !divides_last ? 1.0 / size : 1.0);
    for (size_t at = 0; at < count; at++) {
      size_t last = flags & SCATTERS ? comm->rank : at * size / count;
      auto part = [&](size_t turn) { return T(parts[(last + turn) % size * count + at] * factor); };
      T result = part(1);
      for (size_t turn = 2; turn <= size; turn++) {
        T next = part(turn);
        if (op == ncclMax || op == ncclMin) result = (next > result) == (op == ncclMax) ? next : result;
        else result = op == ncclProd ? T(result * next) : T(result + next);
      }
      static_cast<T*>(bytes_at(output))[at] = divides_last ? T(result / T(size)) : result;
    }
  }

  void run() const {
    if (comm->is_aborted) return;
    Exchange exchange(comm, false);
    std::vector<char> parts(flags & REDUCES ? comm->size * bytes() : 0);
    plan(exchange, flags & REDUCES ? parts.data() : static_cast<char*>(bytes_at(output)));
    if (exchange.run() && flags & REDUCES && flows(0, comm->rank))
      with_element(type, [&](auto one) { reduce(reinterpret_cast<decltype(one)*>(parts.data())); });
  }
};

thread_local std::map<std::pair<ncclComm*, Stream*>, std::vector<Collective>> grouped_calls;

// The sends and receives of a group make progress together.
void submit_group(ncclComm* comm, Stream* stream, std::vector<Collective> calls) {
  counts.launches++;
  submit_wait(stream, comm->last_task);
  comm->last_task = submit(stream, [=] {
    Exchange pairs(comm, false);
    for (const Collective& call : calls)
      call.flags & IS_PAIR ? call.plan(pairs, static_cast<char*>(bytes_at(call.output))) : call.run();
    pairs.run();
  });
}

ncclResult_t enqueue(Collective call, cudaStream_t handle) {
  ncclComm* comm = call.comm;
  if (!comm || comm->is_aborted || comm->status == ncclInProgress)
    return fail(ncclInvalidArgument, "the communicator is not ready");
  if (ncclResult_t result = comm->status.load() ?: check_cuda(sticky_error())) return result;
  int device = std::exchange(current_device(), comm->device);
  Stream* stream = find_stream(handle);
  current_device() = device;
  if (device_of(stream) != comm->device) return check_cuda(cudaErrorInvalidResourceHandle);
  ncclGroupStart();
  grouped_calls[{comm, stream}].push_back(call);
  return ncclGroupEnd();
}

}  // namespace

extern "C" {

const char* ncclGetLastError(ncclComm_t) { return last_message; }

ncclResult_t ncclGroupStart() { return group_depth++, ncclSuccess; }
ncclResult_t ncclGroupEnd() {
  if (!group_depth) return fail(ncclInvalidUsage, "no group was started");
  if (--group_depth) return ncclSuccess;
  ncclResult_t result = ncclSuccess;
  for (Job& job : std::exchange(grouped_jobs, {})) result = job() ?: result;
  for (auto& [place, calls] : std::exchange(grouped_calls, {})) submit_group(place.first, place.second, calls);
  return result;
}

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device random;
  *id = {};
  return snprintf(id->internal, sizeof id->internal, "%08x%08x", random(), random()), ncclSuccess;
}
ncclResult_t ncclCommInitRankConfig(ncclComm_t* out, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  if (ncclResult_t result = check_cuda(use_device())) return result;
  ncclComm* comm = *out = new_comm(config);
  comm->id = id.internal, comm->size = size, comm->rank = rank;
  return start(comm, [=] { return connect_ranks(comm); });
}
ncclResult_t ncclCommInitRank(ncclComm_t* out, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(out, size, id, rank, nullptr);
}
ncclResult_t ncclCommInitRankScalable(ncclComm_t* out, int size, int rank, int, ncclUniqueId* ids, ncclConfig_t* config) {
  return ncclCommInitRankConfig(out, size, *ids, rank, config);
}
ncclResult_t ncclCommInitAll(ncclComm_t* out, int size, const int* devices) {
  ncclUniqueId id;
  ncclGetUniqueId(&id);
  std::vector<std::jthread> ranks;
  for (int rank = 0; rank < size; rank++)
    ranks.emplace_back([=] { current_device() = devices ? devices[rank] : rank, ncclCommInitRank(out + rank, size, id, rank); });
  return ncclSuccess;
}
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* out, ncclConfig_t* config) {
  ncclComm* comm = new_comm(config);
  comm->device = parent->device;
  comm->id = parent->id + "." + std::to_string(++parent->num_splits) + "." + std::to_string(color);
  *out = nullptr;
  return start(parent, [=] {
    using Wish = std::tuple<int, int, int>;
    Wish own{color, key, parent->rank};
    std::vector<Wish> wishes;
    ncclResult_t result = gather_on_hosts(parent, own, wishes);
    if (result || color == NCCL_SPLIT_NOCOLOR) return result;
    for (Wish& wish : wishes)
      if (std::get<0>(wish) == color) comm->size++, comm->rank += wish < own;
    result = connect_ranks(comm);
    return *out = comm, result;
  });
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  return start(comm, [=] { return await(comm->last_task), ncclSuccess; });
}
ncclResult_t ncclCommRevoke(ncclComm_t comm, int) { return comm->is_aborted = true, ncclCommFinalize(comm); }
ncclResult_t ncclCommDestroy(ncclComm_t comm) { return comm ? in_group([=] { return release(comm); }) : ncclSuccess; }
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (comm) comm->is_aborted = true;
  return ncclCommDestroy(comm);
}
ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* out) { return *out = comm->status, ncclSuccess; }
ncclResult_t ncclCommCount(ncclComm_t comm, int* out) { return *out = comm->size, ncclSuccess; }
ncclResult_t ncclCommUserRank(ncclComm_t comm, int* out) { return *out = comm->rank, ncclSuccess; }
ncclResult_t ncclCommRegister(ncclComm_t, void* buffer, size_t, void** handle) { return *handle = buffer, ncclSuccess; }
ncclResult_t ncclCommDeregister(ncclComm_t, void*) { return ncclSuccess; }

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* factor, ncclDataType_t type, ncclScalarResidence_t, ncclComm_t comm) {
  *op = ncclRedOp_t(ncclNumOps + comm->factors.size());
  comm->factors.push_back(with_element(type, [&](auto one) { return double(*static_cast<decltype(one)*>(bytes_at(factor))); }));
  return ncclSuccess;
}
ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

// Each collective has a second form with a configuration, which changes no result.
#define COLLECTIVE(name, fields, ...)                                                                            \
  ncclResult_t name(const void* input, void* output, size_t count, ncclDataType_t type,                          \
                    __VA_ARGS__ __VA_OPT__(, ) ncclComm_t comm, cudaStream_t stream) {                           \
    return enqueue({comm, input, output, count, type, UNPACK fields}, stream);                                   \
  }                                                                                                              \
  ncclResult_t name##Config(const void* input, void* output, size_t count, ncclDataType_t type,                  \
                            __VA_ARGS__ __VA_OPT__(, ) ncclComm_t comm, cudaStream_t stream, const ncclCollConfig_t*) { \
    return enqueue({comm, input, output, count, type, UNPACK fields}, stream);                                   \
  }
#define UNPACK(...) __VA_ARGS__

COLLECTIVE(ncclAllReduce, (REDUCES, ALL, ALL, op), ncclRedOp_t op)
COLLECTIVE(ncclReduce, (REDUCES, ALL, root, op), ncclRedOp_t op, int root)
COLLECTIVE(ncclReduceScatter, (REDUCES | SCATTERS, ALL, ALL, op), ncclRedOp_t op)
COLLECTIVE(ncclAllGather, (0))
COLLECTIVE(ncclGather, (0, ALL, root), int root)
COLLECTIVE(ncclAlltoAll, (SCATTERS))
COLLECTIVE(ncclBroadcast, (0, root), int root)

ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}
ncclResult_t ncclSend(const void* data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  // A rank's message to itself is copied by its receive.
  if (peer == comm->rank) return message_to_self = data, ncclSuccess;
  return enqueue({comm, data, nullptr, count, type, IS_PAIR, comm->rank, peer}, stream);
}
ncclResult_t ncclRecv(void* data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  return enqueue({comm, message_to_self, data, count, type, IS_PAIR, peer, comm->rank}, stream);
}

}  // extern "C"
